"""A stand-in for the mail server, which prints each mail."""

from __future__ import annotations

from typing import Protocol


class Mailbox(Protocol):
    def send(self, to: str, text: str) -> None: ...


class Printed:
    def send(self, to: str, text: str) -> None:
        print(f"mail to {to}: {text}")


def mailbox() -> Mailbox:
    return Printed()
