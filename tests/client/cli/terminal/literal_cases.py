"""The text that the terminal and the web page must show of an answer's Markdown."""

import json
import re
from pathlib import Path

VERBATIM = [
    "It is 2*3*4.", "2**10 - 3**2", "(a+b)*(c+d)*(e+f)", "a[i]*b[j]*c", "2π*r*h", "x²*y²*z²", "长*宽*高", "n!*k!*m", "-a*-b*-c",
    "*p*q", "f(*args, **kwargs)", "'*' or '*'", "(*) and (*)", "src/**/*.py and test/**/*.py", "*.tmp or backup*", "^.*a.*$",
    "__init__ and __name__", "(a)_{i} + b_{j}", "snake_case_name", r"C:\Users\me\_old\*.txt", r"C:\_old", r"\\server\share",
    r"\d+\.\d+\$", r"a &= 1 \\", "make \\\nall", "&lt; and &amp;", "handlers[i](event)", "https://example.org/a%20b",
    "[1]: https://example.org/a", 'See [it][1].\n\n[1]: https://example.org/a "Title"', "[^1]: note", "[x]: 5",
    "42.", "*", ">>> 1 + 1", ">= 5", "a\n=\nb", "12\n+ 30", "48\n- 17\n= 31", "100\n- 20\n- 30", "6\n* 7",
]  # fmt: skip
"""Texts without any markup."""
FORMATTED = {
    "*one*, **two**, ***three***, _four_ and ~~five~~": "one, two, three, four and five",
    "**Result:** **2*3*4** (*so*) **`x`**/**y**.": "Result: 2*3*4 (so) x/y.",
    "这是**重点**内容": "这是重点内容",
    r"my\_name costs \$5 \*": "my_name costs $5 *",
    "3. Mix\n7. Bake": "3 Mix 7 Bake",
    "3. Go\n\n2. Set\n1.\n2024) Off": "3 Go 2 Set 1 2024 Off",
    "> Quoted": "Quoted",
}
"""Texts with markup, and what remains of them. A list's number is shown without its full stop."""

REAL_ANSWERS = [each["answer"] for each in json.loads(Path(__file__).with_name("real_answers.json").read_text("utf-8"))]
"""Greedy answers on maths and code, cut after 170 tokens. The file names each one's model and question."""
MARKUP = re.compile(
    r"""^\ *```\w*$ | ^\ *(\#+|[-*])\ (?=\S) | (?<=\d)\.(?=\ ) | ^[-|:\ ]+$ | (?<!\S)\|(?!\S)  # fences, markers and tables
    | ` | (?<!\S)\*\*(?=[A-Z]) | (?<=[a-z:])\*\*(?=[\s:]) | \$ | \\[()\[\]]  # around code, bold text and formulas""",
    re.VERBOSE | re.MULTILINE,
)


def first_loss(answer, shown):
    """Return the rest of `answer` from the first character, other than markup and white space, that `shown` lacks."""
    wanted, remaining = "".join(MARKUP.sub("", answer).split()), iter(shown)
    return next((wanted[at:] for at, character in enumerate(wanted) if character not in remaining), "")
