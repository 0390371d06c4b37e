"""Every recipe is listed in the examples' README and has a test."""

from tests.repository.sources import ROOT


def test_every_recipe_is_listed_and_tested() -> None:
    index = (ROOT / "examples" / "README.md").read_text()
    names = [path.name for path in (ROOT / "examples" / "recipes").glob("*.py")]
    assert names
    assert [name for name in names if f"(recipes/{name})" not in index] == []
    assert [name for name in names if not (ROOT / "tests" / "examples" / "recipes" / f"test_{name}").exists()] == []
