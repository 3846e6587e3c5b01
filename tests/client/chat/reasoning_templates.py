"""Small chat templates of our own, one for each way in which a model's reasoning is controlled."""

TURNS = (
    "{% for m in messages %}[{{ m.role }}]{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}"
    "{{ m.content }}{% endfor %}[assistant]"
)
SWITCHED = TURNS + "<think>{{ '</think>' if enable_thinking is false }}"
THREE_EFFORTS = (
    "{% set effort = reasoning_effort | default('xhigh') %}"
    "{% if effort not in ('low', 'medium', 'xhigh') %}{{ raise_exception('no such effort') }}{% endif %}"
    "{% if enable_thinking is not false %}Effort: {{ effort }}.{% endif %}" + SWITCHED
)
"""A template that, like Qwen3.8's, has a switch, reasons most by default, and keeps the reasoning of earlier turns."""
ANY_EFFORT = "Effort: {{ reasoning_effort | default('medium') }}." + TURNS + "<think>"
ALWAYS = TURNS + "<think>"
UNKNOWN_TAGS = "{% for m in messages %}{{ m.reasoning_content }}{{ m.content }}{% endfor %}<ponder>"
PLAIN = "{% for m in messages %}{{ m.content }}{% endfor %}"
