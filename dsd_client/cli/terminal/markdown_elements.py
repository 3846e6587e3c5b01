"""Replacements for those of rich's Markdown elements that lose text: it renumbers lists, and abridges a table's long words."""

from markdown_it.token import Token
from rich.console import Console, ConsoleOptions, RenderResult
from rich.markdown import ListElement, ListItem, Markdown, TableElement
from rich.segment import Segment
from rich.table import Table


class MarkedItem(ListItem):
    """An item with the number or the operator that it was written with."""

    marker: str

    @classmethod
    def create(cls, markdown: Markdown, token: Token) -> "MarkedItem":
        item = cls()
        item.marker = token.info or "•"
        return item


class MarkedList(ListElement):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        items = [item for item in self.items if isinstance(item, MarkedItem)]
        width = max(len(item.marker) for item in items) + 2
        kind = "bullet" if self.list_type == "bullet_list_open" else "number"
        style = console.get_style(f"markdown.item.{kind}", default="none")
        for item in items:
            lines = console.render_lines(item.elements, options.update(width=options.max_width - width), style=item.style)
            for index, line in enumerate(lines or [[]]):
                yield Segment(f"{'' if index else item.marker} ".rjust(width), style)
                yield from line
                yield Segment.line()


class FoldingTable(TableElement):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for table in super().__rich_console__(console, options):
            for column in table.columns if isinstance(table, Table) else ():
                column.overflow = "fold"
            yield table


ELEMENTS = Markdown.elements | {
    "bullet_list_open": MarkedList,
    "ordered_list_open": MarkedList,
    "list_item_open": MarkedItem,
    "table_open": FoldingTable,
}
