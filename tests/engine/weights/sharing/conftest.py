import pytest
import pytest_asyncio

from tests.engine.weights.gguf.small_model import write_model
from tests.engine.weights.sharing.machines import sharing_swarm


@pytest.fixture
def model_file(tmp_path):
    return write_model(tmp_path / "files" / "small.gguf")


@pytest_asyncio.fixture(loop_scope="session")
async def swarm(tmp_path):
    async with sharing_swarm(tmp_path) as made:
        yield made
