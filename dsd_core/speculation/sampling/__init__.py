"""Token selection: sampling, the target's verdicts, relaxed acceptance and audits."""
