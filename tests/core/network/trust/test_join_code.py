"""Join codes, and the forms that `--join` takes."""

import hashlib
import hmac
import random
from itertools import combinations

import pytest

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.network.access.swarm_secret import swarm_id
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import ALPHABET, RANDOM_CHARACTERS, JoinCode, check_character
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_node.reachability.hosts import default_listen


def seeded_code(seed, start=""):
    body = start + "".join(random.Random(seed).choices(ALPHABET, k=RANDOM_CHARACTERS - len(start)))
    return JoinCode.parse(body + check_character(body))


CODE = seeded_code(0)
TEXT = CODE.encode()
CODES = [CODE, seeded_code(1), seeded_code(2, "D5D1"), seeded_code(3, "DSD1")]


def assert_refused_unquoted(text):
    with pytest.raises(UsageError) as caught:
        Seeds.parse([text])
    message = str(caught.value)
    assert "join code" in message
    assert "\n" not in message
    assert not any(group in message for group in text.split("-") if len(group) > 3)


def test_codes_are_random_and_have_at_least_96_bits():
    codes = [JoinCode.generate() for _ in range(200)]
    assert len(ALPHABET) ** RANDOM_CHARACTERS >= 2**96
    assert len({code.secret for code in codes}) == len(codes)
    assert set("".join(code.encode() for code in codes)) == {*ALPHABET, "-"}
    assert all(Seeds.parse([code.encode()]).code == code for code in codes)


def test_the_secret_of_a_code_never_changes():
    key = hmac.digest(bytes(32), b"7K2M9QX4TBW8HDR3NF6Z", hashlib.sha256)
    assert JoinCode.parse("7K2M9-QX4TB-W8HDR-3NF6ZF").secret == hmac.digest(key, b"dsd-join-code-v1\1", hashlib.sha256)


@pytest.mark.parametrize("seed", range(20))
def test_case_separators_and_look_alike_characters_are_accepted(seed):
    draw, code = random.Random(seed), seeded_code(seed, "01V")
    typed = code.encode().replace("-", draw.choice(["", " ", "-", ".", "\u2013", " - "]))
    typed = "".join(draw.choice({"0": "0Oo", "1": "1IiLl", "V": "VvUu"}.get(each, each + each.lower())) for each in typed)
    assert Seeds.parse([draw.choice(["{}", " {}\r\n", '"{}"', "{}."]).format(typed)]).code == code


@pytest.mark.parametrize("code", CODES)
def test_every_single_typo_is_caught(code):
    text = code.encode()
    for at, right in enumerate(text):
        if right != "-":
            assert_refused_unquoted(text[:at] + text[at + 1 :])
            assert_refused_unquoted(text[:at] + right + text[at:])
            for wrong in set(ALPHABET + ".!é") - {right}:
                assert_refused_unquoted(text[:at] + wrong + text[at + 1 :])


@pytest.mark.parametrize("code", CODES)
def test_every_swap_is_caught(code):
    characters = code.encode().replace("-", "")
    for first, second in combinations(range(len(characters)), 2):
        swapped = list(characters)
        swapped[first], swapped[second] = swapped[second], swapped[first]
        if swapped != list(characters):
            assert_refused_unquoted("".join(swapped))


@pytest.mark.parametrize("text", [TEXT[:12], TEXT[:17], f"{TEXT}:4100", f"{TEXT}@", f"{TEXT}@{TEXT}", f"gamingpc@{TEXT}"])
def test_a_misplaced_or_truncated_code_is_not_quoted(text):
    assert_refused_unquoted(text)


def test_a_dot_does_not_turn_a_mistyped_code_into_a_host_name():
    assert_refused_unquoted(TEXT.replace("-", ".")[1:])
    assert_refused_unquoted(TEXT[:5] + "." + TEXT[7:].replace("-", ""))


def test_random_text_parses_or_raises_a_usage_error():
    draw = random.Random(0)
    for _ in range(2000):
        pieces = draw.choices([TEXT, TEXT[:9], "dsd1", "@", ":", "::", "[", "]", "41", "-", ".", " ", "%", "\0", "ß"], k=4)
        try:
            seeds = Seeds.parse(["".join(pieces)])
        except UsageError:
            continue
        assert all(Address.parse(str(address)) == address for address, _ in seeds.peers)


def test_a_code_is_not_printed():
    assert TEXT[:5] not in f"{CODE} {CODE!r} {Seeds.parse([TEXT])!r}"


@pytest.mark.parametrize(
    ("host", "address"),
    [
        ("192.168.1.2", "192.168.1.2:4100"),
        ("192.168.1.2:7", "192.168.1.2:7"),
        ("2001:db8::1", "[2001:db8::1]:4100"),
        ("[2001:db8::1]", "[2001:db8::1]:4100"),
        ("[2001:db8::1]:7", "[2001:db8::1]:7"),
        ("DESKTOP-AB12CD3", "DESKTOP-AB12CD3:4100"),
        ("annas-macbook-pro.local", "annas-macbook-pro.local:4100"),
        ("linux-tower-2", "linux-tower-2:4100"),
        ("dsd-1", "dsd-1:4100"),
        ("dsd.example.org", "dsd.example.org:4100"),
        ("a-very-long-name-of-a-machine:7", "a-very-long-name-of-a-machine:7"),
    ],
)
def test_a_host_has_a_default_port_with_or_without_a_code(host, address):
    peers = ((Address.parse(address), None),)
    assert Seeds.parse([host]) == Seeds(peers)
    expected = Seeds(peers, swarm_id(CODE.secret), CODE.secret, code=CODE)
    assert Seeds.parse([f"{TEXT}@{host}"]) == Seeds.parse([TEXT, host]) == Seeds.parse([*TEXT.split("-"), host]) == expected


def test_a_code_mixes_only_with_tokens_of_its_swarm():
    seeds = ((Address("192.168.1.2", 4100), Identity.ephemeral().peer_id),)
    token = JoinToken(seeds, swarm_id(CODE.secret), CODE.secret)
    assert Seeds.parse([TEXT, token.encode()]).peers == Seeds.parse([TEXT]).merged_with(Seeds.of(token)).peers == seeds
    assert Seeds.parse([CODES[1].encode()]).merged_with(Seeds.of(token)).peers == ()
    for other in (CODES[1].encode(), JoinToken(seeds).encode()):
        with pytest.raises(UsageError, match="different swarms"):
            Seeds.parse([TEXT, other])


def test_a_node_with_a_code_listens_for_other_machines():
    assert default_listen([TEXT]) == Address("0.0.0.0", 4100)
