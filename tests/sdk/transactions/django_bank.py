"""Credits accounts in loops with Django's transaction steps. It is a program, because Django's settings are global."""

import asyncio
import sys
from contextlib import suppress
from datetime import UTC, datetime
from uuid import uuid4

import django
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.management import call_command
from django.db import connection, models, transaction
from django.test import override_settings
from django.utils import timezone
from django.utils.functional import SimpleLazyObject

import holdfast
from holdfast import Context, RetryPolicy, Service
from holdfast.django.transactions import transaction_step
from holdfast.testing import SyncEngine, _driver

OPTIONS = {"RETRY": RetryPolicy(max_attempts=3)}
settings.configure(
    SECRET_KEY="bank",
    INSTALLED_APPS=["holdfast.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}},
    TASKS={"default": {"BACKEND": "holdfast.django.tasks.Backend", "OPTIONS": OPTIONS}},
)
django.setup()

from holdfast.django.tasks._api import base  # noqa: E402
from holdfast.django.tasks.options import parse_options  # noqa: E402
from holdfast.django.tasks.runner import QUEUE_HEADER, Progress, TaskRunner  # noqa: E402


class Account(models.Model):
    balance = models.IntegerField(default=0)
    token = models.UUIDField(default=uuid4)
    paid_at = models.DateTimeField(null=True)
    number = models.IntegerField(null=True, unique=True)
    parent = models.ForeignKey("self", models.CASCADE, null=True)

    class Meta:
        app_label = "bank"

    @transaction_step
    def credit(self) -> None:
        self.balance += 1
        self.save()


def create_accounts() -> None:
    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Account)
    Account.objects.bulk_create(Account() for _ in range(4))


def balances() -> list[int]:
    return [each.balance for each in Account.objects.order_by("pk")]


def add_identity() -> None:
    Account.credit = transaction_step(identity=lambda self: self.pk)(Account.credit.__wrapped__)


runs = [[1, 2], [3, 4], [3, 2, "fail"], [4, 3, 2, 1]]


@base.task
def pay_interest() -> None:
    for pk in runs.pop(0):
        account = Account.objects.get(pk=pk)
        with suppress(Exception):
            account.credit()


class DiesOnce(holdfast.Interceptor):
    async def step(self, step, proceed):
        result = await proceed()
        if len(runs) == 3:
            raise ConnectionError("the result is lost")
        return result


def task() -> None:
    create_accounts()
    runner, result = TaskRunner("default", parse_options("default", OPTIONS, ()), object), pay_interest.enqueue()
    with SyncEngine([runner.service], interceptors=[DiesOnce()]) as engine:
        run = engine.send(runner.run_handler, Progress(result.id), headers={QUEUE_HEADER: "default"})
        engine.advance("1m")
        info = run.status()
        assert (info.status, "identity=" in str(info.last_failure), balances()) == ("paused", True, [1, 1, 0, 0]), info
        add_identity()
        run.resume()
        run.result()
    result.refresh()
    assert (result.status, len(result.errors), balances()) == ("SUCCESSFUL", 1, [1, 1, 1, 1])
    check_forms_of_rows()


def check_forms_of_rows() -> None:
    from holdfast._transactions.arguments import bound_rows, describe_argument

    def closure(account):
        return bound_rows(lambda: account)

    for form in (
        lambda pk: [Account.objects.only("pk").get(pk=pk)],
        lambda pk: SimpleLazyObject(lambda: Account.objects.get(pk=pk)),
        lambda pk: Account(number=pk, paid_at=timezone.now()),
        lambda pk: Account(parent_id=pk, balance=uuid4().int),
        lambda pk: Account.objects.filter(pk=pk, paid_at__lt=timezone.now()),
        lambda pk: Account.objects.all()[pk:],
        lambda pk: closure(Account(pk=pk)),
    ):
        one, same, other = (describe_argument(form(each)).digests for each in (1, 1, 2))
        assert one == same != other


@transaction_step
def add_bonus(pk: int) -> int:
    return Account.objects.filter(pk=pk).update(balance=models.F("balance") + 10)


def pay(count: int, day: int) -> str:
    """Each engine has the same id, so that a later one stands for a cluster that was restored to before the work."""
    _driver.secrets.randbits = lambda bits: 7
    bank = Service("bank")

    def loop() -> None:
        for account in Account.objects.order_by("pk")[:count]:
            account.credit()
            assert add_bonus(account.pk) == 1

    @bank.handler
    async def monthly(ctx: Context) -> None:
        await ctx.run(add_bonus, 1)
        await ctx.run(loop)

    with SyncEngine([bank], start=datetime(2026, 5, day, tzinfo=UTC)) as engine:
        run = engine.send(monthly, idempotency_key="May")
        engine.advance("1m")
        return run.status().status


def first_half() -> None:
    """Print the database as SQL. `tests.stored_data.journals` runs this on release 0.5.0."""
    create_accounts()
    assert (pay(2, day=1), balances()) == ("succeeded", [21, 11, 0, 0])
    print(*connection.connection.iterdump(), sep="\n")


def second_half() -> None:
    global add_bonus
    assert (pay(3, day=2), balances()) == ("succeeded", [21, 11, 11, 0])
    add_bonus = transaction_step(identity=lambda pk: pk)(add_bonus.__wrapped__)
    assert (pay(4, day=3), balances()) == ("succeeded", [21, 11, 11, 11])
    add_identity()  # Release 0.5.0 has not recorded which accounts it has credited.
    assert (pay(4, day=4), balances()) == ("paused", [21, 11, 11, 11])


def deposit(account: Account, cents: int, mistake: str):
    Account.objects.filter(pk=account.pk).update(balance=models.F("balance") + cents)
    if mistake == "raise":
        raise ValueError("the account is closed")
    return add_bonus(1) if mistake == "nest" else object() if mistake == "result" else cents


@base.task
def deposit_all(deposits: list, mistake: str = "") -> list:
    step = transaction_step(identity=lambda account: account.pk)(deposit)
    return [step(Account.objects.get(pk=pk), cents, mistake) for pk, cents in deposits]


@base.task
async def add_two_bonuses() -> None:
    await deposit_all.aenqueue([])
    for _ in range(2):
        await sync_to_async(add_bonus)(4)


def error_of(result) -> str:
    return result.errors[0].traceback.splitlines()[-1]


@override_settings(TASKS={"default": {"BACKEND": f"{base.__package__}.backends.immediate.ImmediateBackend"}})
def immediate() -> None:
    create_accounts()
    assert deposit_all.enqueue([[1, 5], [2, 7], [1, 5]]).return_value == [5, 7, 5]
    assert "same identity" in error_of(deposit_all.enqueue([[1, 5], [1, 6]]))
    for mistake, error in (("raise", "is closed"), ("nest", "by another one"), ("result", "can't be stored")):
        assert error in error_of(deposit_all.enqueue([[3, 1]], mistake))
    assert add_two_bonuses.enqueue().status == "SUCCESSFUL"
    with pytest.raises(holdfast.UsageError):
        add_bonus(3)

    async def in_a_serving_process():
        bank = Service("bank")

        @bank.handler
        async def idle(ctx: Context) -> None: ...

        async with holdfast.Endpoint([bank]).running("127.0.0.1:0"):
            return await asyncio.to_thread(deposit_all.enqueue, [[3, 1]])

    assert "UsageError" in error_of(asyncio.run(in_a_serving_process()))
    with transaction.atomic():  # as in a TestCase
        deposit_all.enqueue([[3, 1]])
        assert balances()[2] == 1
        transaction.set_rollback(True)
    assert balances() == [10, 7, 0, 20]


{"task": task, "immediate": immediate, "first_half": first_half, "second_half": second_half}[sys.argv[2]]()
