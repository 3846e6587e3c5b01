"""Anthropic's SDK: a tool call, its result and the final answer. Prints each response with the token count of its request."""

import json
import sys

from anthropic import Anthropic

mode, question, result, first_options = sys.argv[1:]
client = Anthropic(max_retries=0, _strict_response_validation=True)
[model] = Anthropic().models.list()
port = {"enum": ["Dover", "Calais"]}
schema = {"type": "object", "properties": {"port": port}, "required": ["port"], "additionalProperties": False}
tools = [{"name": "tide_table", "description": "Returns the time of high tide at a port.", "input_schema": schema}]
system = [{"type": "text", "text": "You advise sailors.", "cache_control": {"type": "ephemeral"}}]
messages = [{"role": "user", "content": question}]


def ask(**options):
    request = {"model": model.id, "system": system, "tools": tools, "messages": messages, **options}
    counted = client.messages.count_tokens(**request).input_tokens
    if mode == "stream":
        with client.messages.stream(**request, max_tokens=1024) as stream:
            message = stream.get_final_message()
    else:
        message = client.messages.create(**request, max_tokens=1024)
    print(json.dumps({"counted_tokens": counted, **message.to_dict(mode="json")}))
    return message


calls = ask(**json.loads(first_options)).content
results = [{"type": "tool_result", "tool_use_id": call.id, "content": result} for call in calls if call.type == "tool_use"]
messages += [{"role": "assistant", "content": calls}, {"role": "user", "content": results}]
ask()
