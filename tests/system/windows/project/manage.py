"""A Django site with one app."""

import sys

from django.conf import settings
from django.core.management import execute_from_command_line

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
settings.configure(INSTALLED_APPS=["holdfast.django", "site_app"], DATABASES={"default": database})
execute_from_command_line(sys.argv)
