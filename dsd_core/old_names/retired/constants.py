"""Released constants, grouped by the module that defined them. Changing one has no effect."""

# dsd_client.chat.call_grammar
NAME = "/[a-zA-Z0-9_.-]+/"
PLAIN = {"null": '"null"', "boolean": '"true" | "false"', "integer": "/0|-?[1-9][0-9]*/"}
PLAIN["number"] = r"/-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?/"

# dsd_core.backends.pytorch.fast_paths
ROPE_TABLE_STEP = 1024

# dsd_core.decoding.lookahead.estimates
ENOUGH_FRAMES = 8
FEW_ROWS = 4.0

# dsd_core.gguf.hub
OF_MODELS = (".gguf", ".safetensors", ".json", ".jinja")

# dsd_core.grammar.schema
ONE_SCHEMA = frozenset({"items", "additionalProperties", "not", "if", "then", "else", "contains", "propertyNames"})
LISTED = frozenset({"allOf", "anyOf", "oneOf", "prefixItems", "items"})
NAMED = frozenset({"properties", "patternProperties", "$defs", "definitions", "dependentSchemas"})

# dsd_core.llama.context
MOST_ALIKE_ROWS = 63
MOST_UNHELPED_ROWS = 31

# dsd_core.decoding.lookahead.guard
TOLERANCE = 1.03
LUCK = 0.5
KEPT = 0.5
SURE_MISSES = 4
TRIAL_AFTER = 16
FADING = 0.9
MOST_WRONG = 2.0

# dsd_core.decoding.lookahead.reliability
MIN_TRUST = 1 / 3

# dsd_core.decoding.drafting.hit_rates
WEIGHT = 4.0

# `obeyed` of the classes in dsd_client.gateway.requests
OBEYED: frozenset[str] = frozenset()
OBEYED_IN_CHAT = frozenset({"tools", "tool_choice"})
