"""LiteLLM asks Ollama's API whether the model calls tools, and runs a round trip."""

import json
import os
import sys

import litellm

url, model, question, note = sys.argv[1:]
os.environ["OLLAMA_API_BASE"], model = url, f"ollama_chat/{model}"
assert litellm.supports_function_calling(model)
parameters = {"type": "object", "properties": {"port": {"type": "string"}}, "required": ["port"]}
tools = [{"type": "function", "function": {"name": "tides", "description": "Of a port.", "parameters": parameters}}]
messages = [{"role": "user", "content": question}]
reply = litellm.completion(model, messages, tools=tools).choices[0].message
[call] = reply.tool_calls
assert (call.function.name, json.loads(call.function.arguments)) == ("tides", {"port": "Dover"})
messages += [reply, {"role": "tool", "tool_call_id": call.id, "content": note}]
print("".join(chunk.choices[0].delta.content or "" for chunk in litellm.completion(model, messages, tools=tools, stream=True)))
