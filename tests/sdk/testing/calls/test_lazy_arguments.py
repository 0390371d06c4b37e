"""A task takes Django's lazy strings, as Celery does."""

from typing import Any

import pytest

from holdfast import InvalidValue, Service
from holdfast.testing import eager

pytestmark = pytest.mark.slow
jobs = Service("jobs")


@jobs.task
def mail(subject: str, context: Any = None) -> list[Any]:
    return [subject, context]


def test_a_lazy_string_arrives_as_text_and_other_lazy_objects_are_refused():
    from django.utils.functional import lazy

    hello, letters = lazy(str.title, str)("hello"), lazy(list, list)("ab")
    with eager():
        assert mail.send(hello, {"lines": [hello]}).result() == ["Hello", {"lines": ["Hello"]}]
        with pytest.raises(InvalidValue, match="can't be written as JSON"):
            mail.send("Hi", letters)
