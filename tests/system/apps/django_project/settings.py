"""The settings of the Django project that tests/system/apps/test_django.py runs."""

import os
import zlib

from holdfast import RetryPolicy


class Compressed:
    encode = staticmethod(zlib.compress)
    decode = staticmethod(zlib.decompress)


HOLDFAST_CODEC = Compressed
SECRET_KEY = "for tests"
USE_TZ = True
TIME_ZONE = "UTC"
LOGGING_CONFIG = None
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["holdfast.django", "tests.system.apps.django_project.shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "postgres",
        "HOST": os.environ["SHOP_POSTGRES"],
        "OPTIONS": {"application_name": os.environ.get("SHOP_NAME", "web")},
    },
    "archive": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SHOP_SQLITE"]},
}
DATABASES["persistent"] = {
    **DATABASES["default"],
    "CONN_MAX_AGE": None,
    "CONN_HEALTH_CHECKS": True,
    "OPTIONS": {"application_name": "persistent"},
}
BACKEND = "holdfast.django.tasks.Backend"
TASKS = {
    "default": {
        "BACKEND": BACKEND,
        "QUEUES": ["default", "série", "render"],
        "OPTIONS": {"CONCURRENCY": 1, "WORKER_GROUPS": {"gpu": ["render"]}},
    },
    "retrying": {"BACKEND": BACKEND, "OPTIONS": {"RETRY": RetryPolicy(0.01, max_attempts=3), "RETENTION": "1d"}},
}
