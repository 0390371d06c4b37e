"""Creates the table of task results."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("holdfast", "0001_outbox"),)
    operations = (
        migrations.CreateModel(
            name="TaskRecord",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("backend", models.TextField()),
                ("task_path", models.TextField()),
                ("queue_name", models.TextField()),
                ("priority", models.IntegerField()),
                ("run_after", models.DateTimeField(null=True)),
                ("arguments", models.TextField()),
                ("status", models.CharField(max_length=10)),
                ("return_value", models.TextField(default="null")),
                ("errors", models.TextField(default="[]")),
                ("worker_ids", models.TextField(default="[]")),
                ("enqueued_at", models.DateTimeField()),
                ("started_at", models.DateTimeField(null=True)),
                ("last_attempted_at", models.DateTimeField(null=True)),
                ("finished_at", models.DateTimeField(db_index=True, null=True)),
            ],
        ),
    )
