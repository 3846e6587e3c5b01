"""Per-peer quotas, the KV cache budget, and retry hints for refused requests."""
