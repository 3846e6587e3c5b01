import pytest

from tests.runner.wording import is_only_reworded

SOURCE = '''
"""A module."""
LIMIT = 3
"""Its reason."""

@cli.command()
def up():
    """The help."""

@dataclass(frozen=True)
class Stage:
    """A class."""

    @property
    def name(self):
        """A method."""
        return "a text"  # A comment.
'''


@pytest.mark.parametrize("words", ["A module.", "Its reason.", '"""Its reason."""', "A class.", "A method.", "A comment."])
def test_docstrings_and_comments_are_wording(words):
    assert is_only_reworded(SOURCE, SOURCE.replace(words, ""))


@pytest.mark.parametrize(("old", "new"), [("3", "4"), ("a text", "another"), ("The help.", "Help."), ("return", "return (")])
def test_values_and_a_commands_help_and_broken_syntax_are_not(old, new):
    assert not is_only_reworded(SOURCE, SOURCE.replace(old, new))
