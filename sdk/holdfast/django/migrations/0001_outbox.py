"""Creates the outbox's tables, unless they exist. `holdfast.outbox` defines them, not the model."""

from __future__ import annotations

from typing import Any

from django.db import migrations, models

from holdfast import outbox

OUTBOX_ROW = migrations.CreateModel(
    name="OutboxRow",
    fields=[
        ("id", models.BigAutoField(primary_key=True, serialize=False)),
        ("service", models.TextField()),
        ("handler", models.TextField()),
        ("key", models.TextField(null=True)),
        ("body", models.TextField(null=True)),
        ("data", models.BinaryField(null=True)),
        ("headers", models.TextField(null=True)),
        ("position", models.BigIntegerField(null=True)),
        ("refused", models.TextField(null=True)),
    ],
    options={"db_table": "holdfast_outbox", "base_manager_name": "objects", "default_permissions": ()},
)


class CreateOutbox(migrations.RunSQL):
    """Runs the DDL for the database's vendor, and skips a database that the outbox does not support.

    Reversing it drops nothing, because the tables may be older than the migration, or hold rows that are not sent yet.
    """

    def __init__(self) -> None:
        super().__init__("", migrations.RunSQL.noop, state_operations=[OUTBOX_ROW])

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        vendor = schema_editor.connection.vendor
        if vendor in outbox.DATABASES:
            migrations.RunSQL(outbox.schema(vendor)).database_forwards(app_label, schema_editor, from_state, to_state)


class Migration(migrations.Migration):
    operations = (CreateOutbox(),)
