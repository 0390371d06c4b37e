"""A task that uses Django's database."""

from django.db import connection

from holdfast import Service

site = Service("site")


@site.task
def double(number: int) -> int:
    with connection.cursor() as cursor:
        cursor.execute("SELECT 2 * %s", [number])
        return cursor.fetchone()[0]
