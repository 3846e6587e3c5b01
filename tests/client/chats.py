"""The SDK's chat completions on a `SwarmClient`, which a test shares with a gateway or inspects."""

from dsd_client.chat.documents.extractor import Extractor
from dsd_client.sdk import chat_completion


def stream_chat(client, messages, **options):
    return chat_completion.stream_chat(client, messages, documents=Extractor(), **options)


async def chat_answer(client, messages, **options):
    return [chunk async for chunk in stream_chat(client, messages, **options)][-1].answer
