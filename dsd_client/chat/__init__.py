"""The chat layer: it renders messages to a prompt, and runs a turn on the swarm.

Start at `turn.py`, whose `run_turn` serves the SDK, the gateway and the terminal. `request.py` renders the prompt and builds
the grammar, `reservation.py` sets the token limit, and `kept_session.py` keeps a session open between turns. `tools/` has tool
calling, and `documents/` extracts the text of attached files.

`truncation.py` and `old_reasoning.py` fit a chat into the context, and `reasoning_budget.py` bounds the reasoning.
`boundaries.py` names the places at which a hybrid model takes checkpoints (`dsd_engine/llama_cpp/recurrent/`).

Two invariants hold here. User text never becomes a control token or an image (`prompt_encoder.py`, `image_marks.py`). Each
prompt of a tool loop extends the one before, or the prefix cache would miss (`reminders.py`).
"""
