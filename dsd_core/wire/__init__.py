"""The wire format: generated stubs, and the codecs between them and the core's types.

Start at `codec.py`, which converts a stage's messages. `records.py` converts peer records, and `activations.py` applies
activation compression to hidden states. All incoming data is validated in these codecs, once. `versions.py` checks that two
peers speak the same protocol. `make proto` generates `v1/` from `proto/dsd/v1/`.
"""
