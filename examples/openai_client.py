"""Stream a chat completion with the OpenAI client. Start `dsd-client serve` and pass its URL."""

import sys

from openai import OpenAI

client = OpenAI(base_url=f"{sys.argv[1]}/v1", api_key="none")
model = client.models.list().data[0].id
question = "Mia has 17 shells. She finds 25 more. How many shells does Mia have?"
stream = client.chat.completions.create(
    model=model, messages=[{"role": "user", "content": question}], max_tokens=48, seed=1, stream=True
)
for chunk in stream:
    if chunk.choices:
        print(chunk.choices[0].delta.content or "", end="", flush=True)
print()
