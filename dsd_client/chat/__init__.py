"""The chat layer: it renders messages to a prompt, and parses a completion into reasoning, content and tool calls.

Start at `request.py`, which renders the prompt, builds the grammar and determines the output format. `output_parser.py` reads
the answer, and `tools/` has tool calling. The formats themselves are detected in `dsd_engine/chat/`.

`truncation.py` and `old_reasoning.py` fit a chat into the context. `reasoning_budget.py` and `reasoning_effort.py` bound the
reasoning, and `output_structure.py` validates structured output. `boundaries.py` names the places at which a hybrid model takes
checkpoints (`dsd_engine/llama_cpp/recurrent/`).

Two invariants hold here. User text never becomes a control token or an image (`control_tokens.py`, `image_marks.py`). Each
prompt of a tool loop extends the one before, or the prefix cache would miss (`reminders.py`).
"""
