"""The positioned text of a page. Lengths are in points, x grows to the right, and y upwards."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

CHARACTER_EMS = 0.5
"""The width of an average character, as a share of the font's size."""


class Box(NamedTuple):
    left: float
    bottom: float
    right: float
    top: float

    @staticmethod
    def around(boxes: "Iterable[Box]") -> "Box":
        lefts, bottoms, rights, tops = zip(*boxes, strict=True)
        return Box(min(lefts), min(bottoms), max(rights), max(tops))

    @property
    def width(self) -> float:
        return self.right - self.left

    @property
    def height(self) -> float:
        return self.top - self.bottom

    def turned(self, quarters: int) -> "Box":
        """Return the box as it lies once the page has been turned clockwise by this many right angles."""
        left, bottom, right, top = self
        for _ in range(quarters):
            left, bottom, right, top = bottom, -right, top, -left
        return Box(left, bottom, right, top)

    def overlaps(self, other: "Box") -> bool:
        return self.left <= other.right and other.left <= self.right and self.bottom <= other.top and other.bottom <= self.top


class Gap(Enum):
    """The kind of gap between a span and the one on its left."""

    NONE = auto()
    SPACE = auto()
    JUMP = auto()
    """A distance without a space character, as between the cells of a table. TeX parts all words so."""


class Style(Enum):
    PLAIN = auto()
    MONOSPACED = auto()
    INVISIBLE = auto()
    """The text that OCR lays over a scan. Its sizes and baselines are estimates."""
    TURNED = auto()
    """Text that runs in another direction than most of its page."""
    VERTICAL = auto()
    """Upright characters below each other, as in a Japanese book."""
    ENTERED = auto()
    """The value of a form field or a text box."""
    COMMENT = auto()


UNPLACED = (Style.TURNED, Style.VERTICAL, Style.COMMENT)
"""The styles of text that is no part of the page's rows and columns."""


@dataclass(slots=True)
class Span:
    """A word, or a part of one, on one baseline. Its text is in reading order."""

    text: str
    left: float
    right: float
    baseline: float
    size: float
    gap: Gap = Gap.NONE
    style: Style = Style.PLAIN
    is_struck: bool = False

    @property
    def middle(self) -> float:
        return (self.left + self.right) / 2


@dataclass(slots=True)
class Line:
    spans: list[Span]
    """The line's spans, from left to right. There is at least one."""
    baseline: float
    size: float

    @classmethod
    def of(cls, spans: list[Span]) -> "Line":
        longest = max(spans, key=lambda span: span.right - span.left)
        return cls(spans, longest.baseline, longest.size)

    @property
    def left(self) -> float:
        return self.spans[0].left

    @property
    def right(self) -> float:
        return self.spans[-1].right

    def distance_to(self, left: float, right: float) -> float:
        """Return the horizontal distance to a range of x, which is negative if they overlap."""
        return max(left - self.right, self.left - right)

    def insert(self, spans: list[Span]) -> None:
        """Put spans that stand apart from this line's own in their place."""
        index = sum(span.middle <= spans[0].left for span in self.spans)
        for neighbour in (spans[0], *self.spans[index : index + 1]):
            neighbour.gap = Gap.JUMP
        self.spans[index:index] = spans
