"""Compares the speed and accuracy of decoding modes, for `dsd-client bench` and the benchmarks.

Start at `comparison.py`, which interleaves the modes on the same swarm and prompts. `timed_run.py` does so against a deadline
for `dsd-client bench --report`, and `markdown_report.py` formats that run. `swarm_facts.py` limits what such a shareable report
may state. `questions.py` has the evaluation sets and their graders.
"""
