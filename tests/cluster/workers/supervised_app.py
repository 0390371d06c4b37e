"""A worker whose steps tell which process ran them. It changes its directory, as some programs do."""

import os
import subprocess
import time
from pathlib import Path

from holdfast import Context, Service, SyncClient, is_main_process, serve

service = Service(os.environ["SERVICE"])
leaked = []


@service.handler
async def pid(ctx: Context) -> int:
    return await ctx.run(os.getpid)


@service.handler
async def read_secret(ctx: Context) -> str:
    return await ctx.run(lambda: Path(os.environ["SECRET"]).read_text())


def leak_and_wait(directory: str) -> int:
    leaked.append(b"x" * (200 << 20))
    with Path(directory, "begun").open("a") as file:
        file.write(f"{os.getpid()}\n")
    while not Path(directory, "go").exists():
        time.sleep(0.02)
    return os.getpid()


@service.handler
async def leak(ctx: Context, directory: str) -> int:
    return await ctx.run(leak_and_wait, directory)


def start_program_and_crash(directory: str) -> None:
    if not Path(directory, "orphan").exists():
        Path(directory, "orphan").write_text(str(subprocess.Popen(["sleep", "100"]).pid))
        os._exit(9)


@service.handler
async def crash(ctx: Context, directory: str) -> None:
    await ctx.run(start_program_and_crash, directory)


@service.handler
async def run_program(ctx: Context, directory: str) -> None:
    await ctx.run(lambda: subprocess.call(["sh", "-c", "echo $$ > orphan; exec sleep 100"], cwd=directory))


def send_pid() -> bool:
    with SyncClient(os.environ["HOLDFAST_CONNECT"]) as client:
        client.send(pid).result()
    return is_main_process()


@service.handler
async def send_from_step(ctx: Context) -> bool:
    return await ctx.run(send_pid)


if __name__ == "__main__":
    if "SENDS_AGAIN" in os.environ and not is_main_process():
        send_pid()
    if "HOLDFAST_SUPERVISOR_SOCKET" in os.environ and "FAILS_AGAIN" in os.environ:
        raise SystemExit("the address is in use")
    os.chdir("/")
    serve([service], shutdown_deadline=float(os.environ["DEADLINE"]) if "DEADLINE" in os.environ else None)
