"""A gateway before a real swarm whose random model is made to write given texts, by a grammar that allows nothing else."""

import json

from tokenizers import AddedToken

from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from tests.conftest import build_model, build_tokenizer, save

TEMPLATE = """{% for tool in tools or [] %}{{ tool.function | tojson }}
{% endfor %}{% for m in messages %}[{{ m.role }}]{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}
{{- m.content }}{% for call in m.tool_calls or [] %}<tool_call>
{"name": "{{ call.function.name }}", "arguments": {{ call.function.arguments | tojson }}}
</tool_call>{% endfor %}
{% endfor %}{% if add_generation_prompt %}[assistant]
{%- if enable_thinking %}<think>{% elif at_once %}<think></think>{% endif %}{% endif %}"""
AT_ONCE = {"chat_template_kwargs": {"at_once": True}}
"""The request fields that keep the random model from reasoning, which it would never end."""
FIM_TOKENS = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", "<|repo_name|>", "<|file_sep|>", "<|fim_pad|>"]
CONTEXT = 2048
KEY = "the key"


def call(name, **arguments):
    """Return the text of a tool call in the template's format."""
    return f'<tool_call>\n{{"name": "{name}", "arguments": {json.dumps(arguments)}}}\n</tool_call>'


class ScriptedClient(SwarmClient):
    """Each completion is the next entry of `script`, if there is one: text, or a list of texts and token ids."""

    def __init__(self, *arguments):
        super().__init__(ClientConfig(*arguments))
        self.script, self.prompts = [], []

    def open_request(self, prompt, **options):
        self.prompts.append(self.target.tokenizer.decode(prompt))
        self.last_ids = list(prompt)
        if self.script:
            parts = [self.script.pop(0)] if isinstance(self.script[0], str) else self.script.pop(0)
            rule = " ".join(json.dumps(part) if isinstance(part, str) else f"<[{part}]>" for part in parts)
            options["grammar"] = json.dumps({"grammars": [{"lark_grammar": f"start: {rule}"}]})
        return super().open_request(prompt, **options)


class Scripted:
    def __init__(self, client, gateway, http, swarm):
        self.client, self.gateway, self.http, self.swarm = client, gateway, http, swarm

    def will_write(self, *completions):
        self.client.script[:] = completions
        self.client.prompts.clear()

    @property
    def prompt(self):
        return self.client.prompts[-1]

    async def post(self, path, status=200, **body):
        response = await self.http.post(path, json=body)
        assert response.status_code == status, response.text
        return response.json()

    async def events(self, path, **body):
        """Return the JSON of a stream's events."""
        response = await self.http.post(path, json={**body, "stream": True})
        assert response.status_code == 200, response.text
        return events_in(response.text.splitlines())


def events_in(lines):
    return [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]


def scripted_model(directory):
    tokenizer = build_tokenizer()
    tokenizer.add_tokens([AddedToken(name, normalized=False) for name in FIM_TOKENS])  # not special, as in Qwen's
    tokenizer.chat_template = TEMPLATE
    return save(build_model("qwen3", len(tokenizer), max_position_embeddings=CONTEXT), tokenizer, directory / "tiny")
