import time
from pathlib import Path

import django
from django.db import connections

from holdfast import TerminalError
from holdfast.django.transactions import transaction_step
from tests.system.apps.django_project.shop.models import Note

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task
def write(text, *, times=1):
    Note.objects.create(text=text.replace("\0", ""))
    return {"text": text * times}


@task
async def write_async(text):
    return (await Note.objects.acreate(text=text)).text


@task
def divide(dividend, divisor):
    return dividend / divisor


@task
def unserialisable():
    return object()


@task
def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.01)
    return "released"


@task(backend="retrying", takes_context=True)
def succeed_at(context, attempt):
    if attempt == 0:
        raise TerminalError("never")
    if context.attempt < attempt:
        raise ConnectionError(f"attempt {context.attempt}")
    return context.attempt


@task
def open_connections():
    """Return the open connections, without the one that an earlier step in this thread may keep by its setting."""
    opened = (each.alias for each in connections.all(initialized_only=True) if each.connection is not None)
    return [alias for alias in opened if alias != "persistent"]


@transaction_step(using="archive")
def note_by_position(text):
    Note.objects.using("archive").create(text=text)


@transaction_step(using="archive", identity=lambda text: text)
def note_by_identity(text):
    Note.objects.using("archive").create(text=text)


def send_mail():
    raise ConnectionError("the mail server is down")


@task
def note_and_mail(text):
    note_by_position(f"{text} by position")
    note_by_identity(f"{text} by identity")
    return send_mail()
