"""Formulas on the web page in Chromium: what is one and what is not, while streaming, on a phone, and from a hostile node."""

import json
import random

import pytest

from tests.client.gateway.chat_page import browser, exchange, page, screenshot, script_answers, send, stream
from tests.client.gateway.conftest import client, served_gateway
from tests.faults.test_page_machines import assert_fits

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "served_gateway"]

RENDER = """import('./page/markdown.js').then(({renderMarkdown}) => %s.map((text) => {
    const container = document.createElement('div');
    renderMarkdown(container, text);
    const formulas = [...container.querySelectorAll('.formula:has(.katex)')];
    const sources = formulas.map((each) => each.querySelector('annotation').textContent.trim());
    for (const each of formulas) each.replaceWith(each.querySelector('.katex-display') ? '⟦⟧' : '⟨⟩');
    return [container.textContent.split(/\\s+/).join(' ').trim(), sources];
}))"""
FORMULAS = {
    "$x$": "x",
    "$a_1 * b_2 * c$": "a_1 * b_2 * c",
    "$2x + 1$": "2x + 1",
    "$5$": "5",
    "$ x^2 $": "x^2",
    "$ n $": "n",
    r"$\$5 < \{x\}$": r"\$5 < \{x\}",
    r"\(\frac{a}{b}\)": r"\frac{a}{b}",
    r"\( [a](b) \)": "[a](b)",
}
TEXTS = [
    "$5 and $10", "$5-$10", "$1,000.50/$2", "US$5, CA$7", "5$ or 6$", "5 $ to 10 $", "$ 5 to $ 10", "($) and ($)",
    "$HOME/$USER", "${a}${b}", "the $ sign and the $ key", "$$ for lunch, $$ for dinner", "$, $$ or $$$", "$5 or 6$",
]  # fmt: skip
"""Dollars that are no formula."""
CASES = {
    "**$5** and **$10**": ("$5 and $10", []),
    "It is $5, so $x = 5$.": ("It is $5, so ⟨⟩.", ["x = 5"]),
    "设$x$为": ("设⟨⟩为", ["x"]),
    r"\$x\$ \[1\] \\(x\\)": (r"$x$ [1] \\(x\\)", []),
    r"`$x$` and `\(y\)`, $5 or `a$`": (r"$x$ and \(y\), $5 or a$", []),
    "```\n$$\nx\n$$\n```": ("Copy$$ x $$", []),
    "    $$x$$": ("Copy$$x$$", []),
    "$$\n\n```\n$$\n```": ("$$Copy$$", []),
    "So\n$$\na\n=\nb\n+ c\n$$\nholds": ("So⟦⟧holds", ["a\n=\nb\n+ c"]),
    "\\[\na\n\n- b\n\\]": ("⟦⟧", ["a\n\n- b"]),
    "1. One\n   \\[\n   a\n   \\]\n2. $$b$$": ("One⟦⟧ ⟦⟧", ["a", "b"]),
    "> $$\n> a\n> $$": ("⟦⟧", ["a"]),
    "Thus: $$\na\n$$\n\nAnd: $$\nb\n$$": ("Thus: ⟦⟧And: ⟦⟧", ["a", "b"]),
    r"$$a$$ and \[ b \], too": ("⟦⟧ and ⟦⟧, too", ["a", "b"]),
    "| $a$ | $5 |\n|-|-|\n| $6 | $7 |": ("⟨⟩ $5 $6 $7", ["a"]),
    "| a | b |\n|-|-|\n| $P(A|B)$ | 0.35 |": ("a b ⟨⟩ 0.35", ["P(A|B)"]),
    "| $|x|$ | b |\n|-|-|\n| \\(a | b\\) | $$|y|$$ |": ("⟨⟩ b ⟨⟩ ⟦⟧", ["|x|", "a | b", "|y|"]),
    "> a | b\n> -|-\n> $\\|x\\|$ | $P(A\\|B)$": ("a b ⟨⟩ ⟨⟩", [r"\|x\|", "P(A|B)"]),
    "| a | b |\n|-|-|\n|$5|6$|\n| `c|d` | e | f |": ("a b $5 6$ c|d e | f", []),
    "```\n| a | b |\n|-|-|\n| $c|d$ | e |\n```": ("Copy| a | b | |-|-| | $c|d$ | e |", []),
    r"$\nosuch{*a*}$": (r"$\nosuch{*a*}$", []),
}
ANSWER = r"""The roots of $ax^2 + bx + c = 0$ cost $5 and $10, and `$HOME` stays. With \(\vec{v} \in \mathbb{R}^n\):

$$
x = \frac{-b \pm \sqrt{b^2 - 4ac}}{2a} \tag{1}
$$

1. A matrix and a sum:
   \[
   \begin{pmatrix} 1 & 2 \\ 3 & 4 \end{pmatrix} \qquad \sum_{k=1}^{\infty} \frac{1}{k^2} = \boxed{\frac{\pi^2}{6}}
   \]
2. A long one, $(a+b)^4 = a^4 + 4a^3b + 6a^2b^2 + 4ab^3 + b^4$, and a wide one:

$$\int_0^1 f(x)\,dx \approx \frac{h}{3}\left(f_0 + 4f_1 + 2f_2 + 4f_3 + 2f_4 + 4f_5 + 2f_6 + 4f_7 + f_8\right) \tag{2}$$

```sh
echo "$a$ costs $5"
```
"""
HOSTILE = [
    r"\href{javascript:window.ran=true}{a}",
    r"\url{URL/a} \includegraphics{URL/a.png}",
    r"\htmlId{send}{a} \htmlStyle{position:fixed}{a} \htmlClass{user}{a}",
    r'\text{<img src=x onerror="window.ran=true" style="position:fixed">}',
    r'"><script>window.ran=true</script>',
    r"\color{red;background:url(URL)}a",
    r"\pmb{a} \fcolorbox{red}{red}{a} \oiint",
    r"\smash{\raisebox{-20em}{\rule{999em}{999em}}}",
    r"\def\a#1{#1#1#1#1#1#1#1#1}" + r"\a{" * 12 + "x" + "}" * 12,
    r"\begin{alignedat}{999999999}a\end{alignedat}",
    r"\begin{alignedat} {999999999}a\end{alignedat}",
    "{" * 1900 + "}" * 1900,
]


async def rendered(page, texts):
    """Return for each text what it shows, with a mark for each typeset formula, and the sources of those."""
    return [tuple(each) for each in await page.evaluate(RENDER % json.dumps(list(texts)))]


async def test_formulas_are_told_from_prices_escapes_and_code(page):
    expected = CASES | {text: (text, []) for text in TEXTS} | {text: ("⟨⟩", [source]) for text, source in FORMULAS.items()}
    assert dict(zip(expected, await rendered(page, expected), strict=True)) == expected


async def test_any_mix_of_formulas_prices_and_code_keeps_each_as_it_is(page):
    pieces = [(text, "⟨⟩", [source]) for text, source in FORMULAS.items()]
    pieces += [(text, text, []) for text in ("$5", "$5 and $10", "$5-$10", "US$5", "$HOME/$USER")]
    pieces += [(f"`{text}`", text, []) for text in FORMULAS]
    expected = {}
    for seed in range(300):
        chance = random.Random(seed)
        texts, shown, sources = zip(*chance.choices(pieces, k=chance.randrange(1, 6)), strict=True)
        glue = chance.choice([" and ", ", then ", " "])
        expected[glue.join(texts)] = glue.join(shown), [source for each in sources for source in each]
    assert dict(zip(expected, await rendered(page, expected), strict=True)) == expected


async def test_random_delimiters_lose_no_word(page):
    marks = ["$", "$$", r"\(", r"\)", r"\[", r"\]", "\n", "\n\n", " ", "`", "\n> ", "\n- ", "\n  ", "^", "{", "}", "§"]
    texts = ["".join(random.Random(seed).choices(marks, k=20)) for seed in range(500)]
    for text, (shown, sources) in zip(texts, await rendered(page, texts), strict=True):
        assert (shown + "".join(sources)).count("§") == text.count("§"), text


async def test_a_streaming_formula_is_source_until_it_ends_and_all_fit_every_screen(page):
    await script_answers(page)
    await send(page, "Solve $x$.")
    cut = ANSWER.index(r"{2a}")
    await stream(page, ANSWER[:cut], end=False)
    assert await page.texts(".formula.source") == ["$$\n" + r"x = \frac{-b \pm \sqrt{b^2 - 4ac}}"]
    await screenshot(page, "formulas-streaming")
    await page.evaluate("window.first = document.querySelector('.katex')")
    for start in range(cut, len(ANSWER), 20):
        await stream(page, ANSWER[start : start + 20], end=False)
    await stream(page)
    assert await page.evaluate("first.isConnected")
    assert (len(await page.texts(".katex")), await page.texts(".formula.source, .user")) == (6, ["Solve $x$."])
    assert await page.evaluate("document.fonts.ready.then(() => [...document.fonts].some(one => one.status === 'loaded'))")
    assert await page.evaluate("[...document.querySelectorAll('.katex-strut')].every(one => one.style.height)")
    await assert_fits(page, "formulas")


async def test_a_hostile_formula_adds_no_markup_covers_nothing_and_ends(page, served_gateway):
    await exchange(page, "hi", "\n\n".join(rf"\({each}\)".replace("URL", served_gateway.url) for each in HOSTILE))
    assert len(await page.texts(".formula")) == len(HOSTILE)
    assert await page.texts(".content :is(a, img, script, [id], .user, [onerror], [style*=fixed], [style*=url])") == []
    assert await page.evaluate("window.ran") is None
    await page.click(".actions .copy")  # It fails if the button is covered.
