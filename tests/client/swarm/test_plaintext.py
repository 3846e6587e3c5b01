"""A swarm without TLS, where peers cannot be authenticated."""

from dsd_core.network.transport import Plaintext
from tests.conftest import InProcessSwarm, TinyModel
from tests.swarm_client import swarm_client

PROMPT = [5, 6, 7]
TOKENS = 8


async def test_stages_forward_frames_without_tls(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    """A stage accepts frames from the predecessor that the client named."""
    for layers in (range(0, 2), range(2, 4)):
        await new_swarm.start(target, layers, transport=Plaintext())
    async with swarm_client(new_swarm.addresses, str(target), "none", insecure_loopback=True) as client:
        answer = await client.generate(PROMPT, max_new_tokens=TOKENS)
    target.greedy(PROMPT, TOKENS).assert_same(answer.token_ids)
