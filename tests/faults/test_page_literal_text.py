"""The web page's Markdown loses no character that carries meaning, in Chromium."""

import json

import pytest

from tests.client.cli.terminal.literal_cases import FORMATTED, REAL_ANSWERS, VERBATIM, first_loss
from tests.client.gateway.chat_page import browser, page
from tests.client.gateway.conftest import client, served_gateway

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "served_gateway"]

RENDER = """import('./page/markdown.js').then(({renderMarkdown}) => %s.map((text) => {
    const container = document.body.appendChild(Object.assign(document.createElement('div'), {className: 'markdown'}));
    renderMarkdown(container, text);
    for (const each of container.querySelectorAll('.katex')) each.replaceWith(each.querySelector('annotation').textContent);
    for (const item of container.querySelectorAll('li')) {
        const style = getComputedStyle(item).listStyleType;
        item.prepend(style === 'decimal' ? `${item.getAttribute('value')} ` : style.startsWith('"') ? JSON.parse(style) : '');
    }
    const shown = container.innerText.split(/\\s+/).join(' ').trim();
    container.remove();
    return shown;
}))"""


async def shown(page, texts):
    return dict(zip(texts, await page.evaluate(RENDER % json.dumps(list(texts))), strict=True))


async def test_maths_code_and_references_are_shown_as_written(page):
    assert await shown(page, VERBATIM) == {text: " ".join(text.split()) for text in VERBATIM}


async def test_markup_is_rendered_and_a_list_keeps_its_numbers(page):
    assert await shown(page, FORMATTED) == FORMATTED


async def test_real_answers_lose_only_their_markup(page):
    losses = [first_loss(answer, text) for answer, text in (await shown(page, REAL_ANSWERS)).items()]
    assert list(filter(None, losses)) == []
