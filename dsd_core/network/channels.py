"""gRPC channel and server options. Each value was measured; gRPC silently ignores misspelt option names."""

import asyncio
from contextlib import suppress

import grpc

Options = list[tuple[str, int]]

# Without ping_timeout_ms a frozen peer is noticed after a minute, whatever keepalive_timeout_ms says.
_ALIVE: Options = [
    ("grpc.keepalive_timeout_ms", 4_000),
    ("grpc.http2.ping_timeout_ms", 4_000),
    ("grpc.http2.max_pings_without_data", 0),
]

MAX_MESSAGE_BYTES = 8 << 20
"""Maximum size of a sent or received gRPC message, in bytes."""

SERVER_OPTIONS: Options = [
    *_ALIVE,
    # A longer interval suffices here: a vanished caller holds memory but blocks nobody. With the timeout it is freed in 9 s.
    ("grpc.keepalive_time_ms", 5_000),
    # Without it clients may not ping between calls either.
    ("grpc.keepalive_permit_without_calls", 1),
    # Otherwise a peer's pings are answered with GOAWAY "too many pings".
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    # A fixed flow-control window. gRPC would size it with pings, whose replies time out behind a slow sender's hidden states.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 << 20),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    # No compression, which rules out decompression bombs.
    ("grpc.compression_enabled_algorithms_bitset", 1),
    ("grpc.server_handshake_timeout_ms", 5_000),
    # This limit is per connection. A peer may open several, so quotas.py also counts its calls.
    ("grpc.max_concurrent_streams", 512),
    ("grpc.max_connection_idle_ms", 300_000),
    ("grpc.max_metadata_size", 16 << 10),
    # Two nodes on one port would otherwise both start, and share its connections.
    ("grpc.so_reuseport", 0),
]

GOSSIP_OPTIONS: Options = [
    *_ALIVE,
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    # A proxy from the environment would be asked even for loopback addresses.
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    # This is also the handshake's deadline. One through a relay, or behind the queue of a busy uplink, takes seconds.
    ("grpc.min_reconnect_backoff_ms", 4_000),
    ("grpc.max_reconnect_backoff_ms", 5_000),
    ("grpc.use_local_subchannel_pool", 1),
]
"""Channel options for infrequent calls to many peers. Idle channels are not pinged, which would dominate gossip traffic."""

CLIENT_OPTIONS: Options = [
    *GOSSIP_OPTIONS,
    # Ping while idle, so that a request after a pause does not wait for a stage that has died.
    ("grpc.keepalive_permit_without_calls", 1),
]

SUCCESSOR_OPTIONS: Options = [
    *CLIENT_OPTIONS,
    # A calm swarm notices a dead machine by these pings, which are also most of its traffic: 276 bytes each.
    ("grpc.keepalive_time_ms", 3_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
]

# A sender queues megabytes of hidden states in its socket, and pings wait behind them while a slow uplink or relay drains it.
# The client still notices a dead stage or relay in seconds, and so does a relayed node, by its registration.
_BEHIND_HIDDEN_STATES: Options = [("grpc.http2.ping_timeout_ms", 40_000)]
STAGE_OPTIONS: Options = [*CLIENT_OPTIONS, *_BEHIND_HIDDEN_STATES]
RELAYED_SERVER_OPTIONS: Options = list(dict([*SERVER_OPTIONS, *_BEHIND_HIDDEN_STATES]).items())
RELAYED_GOSSIP_OPTIONS: Options = [
    # Otherwise a relay would hold a connection for every pair of members.
    ("grpc.client_idle_timeout_ms", 5_000),
]

NOTICE_SECONDS = 0.1
"""Seconds that a channel may take to notice that its connection broke."""
_ON_THE_WAY = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)


async def settled(channel: grpc.aio.Channel, seconds: float) -> None:
    """Wait up to `seconds` for the channel to connect or fail, so that the next call's latency excludes the handshake."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while (state := channel.get_state(try_to_connect=True)) in _ON_THE_WAY:
                await channel.wait_for_state_change(state)


async def wait_for_disconnect(channel: grpc.aio.Channel) -> None:
    """Wait briefly for the channel to notice a broken connection before a retry.

    A call fails before its channel changes state, so an immediate retry would reuse the broken connection.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(NOTICE_SECONDS):
            if (state := channel.get_state()) is grpc.ChannelConnectivity.READY:  # A closed channel cannot be watched.
                await channel.wait_for_state_change(state)
