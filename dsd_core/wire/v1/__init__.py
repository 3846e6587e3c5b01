"""The protobuf messages and gRPC stubs that `make proto` generates from `proto/dsd/v1/`. Do not edit the other files here.

Start at `stage_pb2.pyi`, which has a stage's messages with their comments. The codecs in `dsd_core/wire/` validate them.
"""
