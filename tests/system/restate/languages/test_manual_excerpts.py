"""The manual's code in other languages is taken from the examples, which test_scenarios.py runs."""

import pytest

from tests.repository.documents import blocks
from tests.system.restate.languages.apps import EXAMPLES, ROOT

SOURCES = {"java": "src/main/java/example/Greeter.java", "go": "main.go", "rust": "src/main.rs"}


@pytest.mark.parametrize("language", SOURCES)
def test_the_manual_quotes_the_example(language: str) -> None:
    (excerpt,) = (each for each in blocks(ROOT / "docs/integrations/languages.md") if each.language == language)
    assert excerpt.text in (EXAMPLES / language / SOURCES[language]).read_text()
