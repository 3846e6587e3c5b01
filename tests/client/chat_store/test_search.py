"""A search finds what looks the same, and says where it is."""

import unicodedata

import pytest

from dsd_client.chat_store.records import Turn
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.store import ChatStore
from dsd_client.cli.commands.chat.files import ChatList, show_last_turn
from dsd_core.errors import UsageError
from tests.client.chat_store.sample_chats import ADA, NOTES, chat, said


@pytest.fixture
def store(tmp_path):
    return ChatStore(tmp_path)


def answered(store, text):
    store.add(chat("c", "first").with_turn(Turn("t", "0", "second", answer=said(text))))


@pytest.mark.parametrize("secret", [None, ADA], ids=["owner", "guest"])
def test_search_has_no_wildcards_ignores_case_and_covers_every_version(tmp_path, secret):
    store = ChatStore(tmp_path, secret)
    store.add(chat("c", "one", "Die Straße " * 30 + "ends at 100% of (a+", updated=1))
    store.add_turn("c", Turn("e", "0", "edited"))
    store.add(chat("d", "one more", updated=2, attachments=(NOTES,)))
    store.update("d", title="Renamed")

    def found(query, **options):
        return [(hit.header.id, hit.turn_id) for hit in store.search(query, **options)]

    assert found("STRASSE") == found("0% OF (a+") == found("re: die") == [("c", "1")]
    assert store.search("100%")[0].excerpt.endswith("Straße ends at 100% of (a+")
    assert (found("o_e"), found("o.e"), found(" "), found("NOTES.PDF")) == ([], [], [], [("d", "0")])
    assert (found("one"), found("one", limit=1), found("renamed")) == ([("c", "0"), ("d", "0")], [("c", "0")], [("d", None)])


def test_a_search_returns_the_newest_hits_across_its_transactions(store, monkeypatch):
    monkeypatch.setattr("dsd_client.chat_store.store.SEARCH_BATCH", 2)
    for number in range(6):
        store.add(chat(str(number), "salt" if number == 4 else "paprika", updated=number))
    assert [hit.header.id for hit in store.search("paprika", limit=4)] == ["5", "3", "2", "1"]


def test_search_finds_quotes_backslashes_and_text_that_arrived_in_two_parts(store):
    store.add(chat("c", "one", 'Say "C:\\New\tÉ"'))
    store.add(chat("d", "two"))
    store.append_answer("d", "0", said("fold"))
    found = [[hit.turn_id for hit in store.search(query)] for query in ('"c:\\new\té', "twofold", "prompt")]
    assert found == [["1"], ["0"], []]


@pytest.mark.parametrize(
    ("written", "typed"),
    [
        (unicodedata.normalize("NFD", "Việt"), "Việt"),
        ("harbour\u2019s", "harbour's"),
        ('the "Oban" ferry', "the \u201cOban\u201d ferry"),
        ("1914\u20131918", "1914-1918"),
        ("10\u00a0km", "10 km"),
        ("\ufb01le \uff21\uff22", "file ab"),
        ("Donau\u00addampfer", "Donaudampfer"),
    ],
    ids=["accents", "apostrophe", "quotes", "dash", "space", "ligature and width", "soft hyphen"],
)
def test_text_that_looks_the_same_is_found_either_way(store, written, typed):
    store.add(chat("c", "first", f"{'ß' * 100} {written} {'z' * 100}", updated=2))
    store.add(chat("d", "first", typed, updated=1))
    for query in written, typed:
        one, other = store.search(query)
        assert " ".join(written.split()) in one.excerpt
        assert other.excerpt == typed


@pytest.mark.parametrize(
    ("markdown", "query", "excerpt"),
    [
        ("## Spices\n\n- Use **smoked** paprika.", "smoked paprika", "Spices Use smoked paprika."),
        ("使用**烟熏**辣椒。", "烟熏辣椒", "使用烟熏辣椒。"),
        ("So 2*3*4 is $x_1$.", "2*3*4", "So 2*3*4 is $x_1$."),
        ("Paprika is best\nwhen `smoked`.", "smoked paprika", "Paprika is best when smoked."),
        ("See [the map](https://example.org/oban).", "the map", "See the map."),
        ("See [it](https://example.org/oban).", "example.org", "See [it](https://example.org/oban)."),
        ("```python\n__init__\n```", "__init__", "__init__"),
    ],
)
def test_an_answer_is_searched_and_quoted_as_it_is_shown(store, markdown, query, excerpt):
    answered(store, markdown)
    assert [(hit.turn_id, hit.excerpt) for hit in store.search(query)] == [("t", excerpt)]


def test_a_chat_needs_every_word_and_its_place_is_the_one_with_the_phrase(store):
    store.add(chat("c", "paprika", "paprika or smoked salt", "smoked paprika", "cumin"))
    assert [hit.turn_id for hit in store.search("smoked paprika")] == ["2"]
    assert [len(store.search(query)) for query in ("cumin salt", "cumin pepper")] == [1, 0]


def test_the_terminal_searches_for_a_number_that_is_not_in_its_list(store):
    store.add(chat("c", "Bills", "Invoice 20261, part 1"))
    listing = ChatList(store)
    assert (listing.find("1").header.id, listing.find("20261")) == ("c", None)
    assert listing.show("20261") == listing.show('"1"')
    assert listing.show("20261").splitlines()[1] == "      Invoice 20261, part 1"
    with pytest.raises(UsageError, match="no such conversation"):
        listing.show("99")


def test_the_terminal_opens_a_hit_at_its_turn_and_in_its_version(store):
    class Screen:
        note = (notes := []).append

    store.add(chat("c", "one", "paprika", "three"))
    store.add_turn("c", Turn("e", "0", "cumin"))
    listing, current = ChatList(store), OpenChat(store, pytest.fail)
    listing.show("paprika")
    hit = listing.find("1")
    current.open(hit.header.id, hit.turn_id)
    show_last_turn(current.chat, Screen, hit.turn_id)
    assert Screen.notes[:2] == ["[Turn 2 of 3 has the text.]", "> paprika"]
    assert (current.follow_store(), Screen.notes[-2]) == (False, "> three")
