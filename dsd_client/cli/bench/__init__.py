"""Compares the speed and accuracy of decoding modes, for `dsd-client bench` and the benchmarks.

Start at `comparison.py`, which interleaves the modes of `modes.py` on the same swarm and prompts. `figures.py` sums up a mode's
runs, and `intervals.py` gives each ratio its confidence interval. `questions.py` reads prompts, and `grading.py` grades
answers. `plugins.py` imports the user's own rules. `report.py` prints and saves a comparison, `acceptance_report.py` adds its
quality, and `papers_report.py` the tables of DSI and DSD.

`timed_run.py` compares against a deadline for `dsd-client bench --report`, and `markdown_report.py` formats that run.
`swarm_facts.py` limits what such a shareable report may state.
"""
