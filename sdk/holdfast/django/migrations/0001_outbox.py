"""Creates the outbox's tables, unless they exist. They have no models, because `holdfast.outbox` defines them."""

from __future__ import annotations

from typing import Any

from django.db import migrations

from holdfast import outbox


class CreateOutbox(migrations.RunSQL):
    """Runs the DDL for the database's vendor, and skips a database that the outbox does not support.

    Reversing it drops nothing, because the tables may be older than the migration, or hold rows that are not sent yet.
    """

    def __init__(self) -> None:
        super().__init__("", migrations.RunSQL.noop)

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        vendor = schema_editor.connection.vendor
        if vendor in outbox.DATABASES:
            migrations.RunSQL(outbox.schema(vendor)).database_forwards(app_label, schema_editor, from_state, to_state)


class Migration(migrations.Migration):
    operations = (CreateOutbox(),)
