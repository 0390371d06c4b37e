"""Holdfast in a Django project. Add ``"holdfast.django"`` to ``INSTALLED_APPS``; see docs/integrations/django.md.

``manage.py holdfast_worker`` serves the services of the installed apps. `holdfast.django.outbox` starts invocations in
the current transaction, and `holdfast.django.tasks.Backend` runs ``django.tasks``.

With ``--data-dir``, the worker reads the outboxes of the default database and of the tasks' databases. ``--outbox
ALIAS`` adds another. ``manage.py flush`` and ``TransactionTestCase`` empty the outbox, and ``dumpdata`` leaves it out.

By default, a worker's version is computed from its code. With Django, that includes the importable ``.py`` files of all
installed apps outside ``site-packages``. ``--group`` and ``--service`` append their names to the version, also to one
from ``HOLDFAST_VERSION``, as in ``1.4+gpu`` and ``1.4:mail+video``.

All steps see the language and the time zone that the handler has activated.

While a SQLite database lacks the option ``transaction_mode`` or ``timeout``, the worker warns at its start, and
``manage.py check`` reports ``holdfast.I001``, which fails at no ``--fail-level``. To keep your settings and silence
both, add that id to ``SILENCED_SYSTEM_CHECKS``.
"""

from importlib.util import find_spec

from holdfast_proto.installation import missing_extra

if find_spec("django") is None:
    raise missing_extra("holdfast.django", "django")
