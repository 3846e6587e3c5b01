"""The order in which a prefix cache evicts, within an owner and among owners."""

from dsd_core.prefix_cache.eviction import LIFETIME_SECONDS, EvictionOrder, PrefixUsage, Reuse


def order_of(**usages):
    """An item's owner is the first letter of its name."""
    order = EvictionOrder()
    for name, usage in usages.items():
        order.add(name[0], name, usage)
    return order


def used(at, reuse=Reuse.NONE, tokens=1000, state_bytes=0):
    return PrefixUsage(tokens, tokens + state_bytes, at, reuse)


def drained(order, choose):
    victims = []
    while victim := choose():
        order.remove(victim)
        victims.append(victim)
    return victims


def test_reuse_goes_before_recency_at_both_limits():
    usages = {"a1": used(0, Reuse.CONTINUED), "a2": used(1, Reuse.REPEATED), "a3": used(3), "a4": used(2)}
    by_bytes, by_entries = order_of(**usages), order_of(**usages)
    assert drained(by_bytes, lambda: by_bytes.victim_for_bytes({"a": 1}, 3)) == ["a4", "a3", "a2", "a1"]
    assert drained(by_entries, lambda: by_entries.victim_for_entry(3)) == ["a4", "a3", "a2", "a1"]


def test_a_stale_favourite_goes_before_a_new_prefix():
    for now, victim in (1.9 * LIFETIME_SECONDS, "a_new"), (2.1 * LIFETIME_SECONDS, "a_old"):
        assert order_of(a_old=used(0, Reuse.CONTINUED), a_new=used(now)).victim_for_bytes({"a": 1}, now) == victim


def test_at_a_limit_on_entries_a_short_prefix_goes_before_an_older_long_one():
    order = order_of(a_long=used(0, tokens=5000), a_short=used(600, tokens=150))
    assert (order.victim_for_entry(600), order.victim_for_bytes({"a": 1}, 600)) == ("a_short", "a_long")


def test_a_prefix_that_is_mostly_recurrent_state_saves_little_for_its_bytes():
    order = order_of(a_long=used(0, tokens=20_000, state_bytes=2400), a_short=used(600, tokens=300, state_bytes=2400))
    assert order.victim_for_bytes({"a": 1}, 600) == "a_short"


def test_the_owner_with_the_most_of_what_is_short_loses():
    order = order_of(a=used(0, tokens=50_000), b1=used(1), b2=used(2))
    assert (order.victim_for_entry(2), order.victim_for_bytes({"a": 50_000, "b": 2000}, 2)) == ("b1", "a")


def test_a_batch_evicts_its_own_rows_before_the_conversation_of_a_larger_owner():
    order, held = order_of(a=used(0, Reuse.CONTINUED, 50_000), b=used(1)), {"a": 50_000, "b": 1000}
    assert order.victim_for_bytes(held, 1, requester="b") == "b"
    assert order.victim_for_bytes(held, 3 * LIFETIME_SECONDS, requester="b") == "a", "once it is stale"


def test_reuse_gives_no_owner_more_than_its_share():
    order = order_of(a1=used(1, Reuse.CONTINUED), a2=used(2, Reuse.CONTINUED), b=used(0))
    for requester in "ac":
        assert order.victim_for_bytes({"a": 2000, "b": 1000}, 2, requester) == "a1"
        assert order.victim_for_entry(2, requester) == "a1"


def test_a_peer_keeps_its_conversation_beside_a_larger_batch_but_gains_nothing_by_posing_as_many_owners():
    order = order_of(a=used(0, Reuse.CONTINUED), b=used(1, Reuse.CONTINUED), c=used(2))
    assert order.victim_for_bytes({"a": 1000, "b": 900, "c": 5000}, 2, "b", allies="ab") == "c"
    assert order.victim_for_bytes({"a": 1000, "b": 900, "c": 1500}, 2, "b", allies="ab") == "a"


def test_a_spared_item_is_never_the_victim():
    order = order_of(a=used(0), b=used(1))
    assert drained(order, lambda: order.victim_for_bytes({"a": 2, "b": 1}, 1, "a", spared="a")) == ["b"]
