"""Random JSON schemas, each with a valid value whose members are in random order."""

NAMES = ["a", "ab", "limit", "offset", "path", "größe", "first name", "%json", "x/y"]
TEXTS = ["", "the fox", 'a "b" \\ c', "[one", "line\nline", "café 日本語 🙂", " {x}, y: "]
LEAVES = [
    ({"type": "string"}, [*TEXTS, "50", "null"]),
    ({"type": "string", "minLength": 1, "maxLength": 4}, ["a", "é🙂ab"]),
    ({"type": "string", "pattern": "^[a-z]{2}-\\d{1,3}$"}, ["ab-1", "zz-007"]),
    ({"type": "string", "format": "ipv4"}, ["127.0.0.1"]),
    ({"type": "integer"}, [0, 50, -90, 2**64 - 1, -(2**63)]),
    ({"type": "integer", "exclusiveMinimum": 4, "maximum": 500}, [5, 50, 500]),
    ({"type": "integer", "multipleOf": 5, "minimum": -10}, [-10, 0, 1005]),
    ({"type": "number"}, [0, 2.0, -0.1 - 0.2, 1e-05, 6.02e23, 5e-324, 0.00012345678901234567]),
    ({"type": "number", "exclusiveMinimum": 0, "exclusiveMaximum": 1}, [0.5, 1e-07, 0.9999999999999999]),
    ({"type": "number", "multipleOf": 0.25, "minimum": -2, "maximum": 100}, [1.5, -2.0, 0.75, 3]),
    ({"type": ["boolean", "null"]}, [True, False, None]),
    ({"enum": ["süd", "north", "no", 7, None]}, ["süd", "no", "north", 7, None]),
    ({"type": "string", "enum": ["a", "bb", 1], "minLength": 2}, ["bb"]),
    ({"const": {"b": [1, "x"], "a": None}}, [{"a": None, "b": [1, "x"]}]),
    ({"anyOf": [{"const": "all"}, {"type": "integer", "minimum": 1}]}, ["all", 12]),
    ({"anyOf": [{"const": "no"}, {"type": "string", "pattern": "^n[0-9]$"}]}, ["no", "n1"]),
    ({"type": ["string", "array"], "items": {"type": "integer"}}, ["[one", '["a"]', [1, 2]]),
    ({"$ref": "#/$defs/Tree"}, [{"id": 1}, {"below": [{"below": [], "id": 2}], "id": 1}]),
    ({}, [1.5, "fox", {"k": [None]}]),
]
TREE = {
    "type": "object",
    "properties": {"id": {"type": "integer"}, "below": {"type": "array", "items": {"$ref": "#/$defs/Tree"}, "maxItems": 2}},
    "required": ["id"],
    "additionalProperties": False,
}


def example(chance):
    """Return the schema of a tool's arguments, and arguments for it."""
    schema, value = _object(chance, 2)
    return {**schema, "$defs": {"Tree": TREE}}, value


def _value(chance, depth):
    if not depth or chance.random() < 0.6:
        schema, values = chance.choice(LEAVES)
        return schema, chance.choice(values)
    schema, value = _value(chance, depth - 1)
    record = {"type": "object", "additionalProperties": schema}
    tagged = [{"type": "object", "properties": {"kind": {"const": tag, "default": tag}, "v": schema}} for tag in "ab"]
    halves = [{"type": "object", "properties": {name: schema}, "required": [name]} for name in "ab"]
    nullable = None if value == "null" else value  # Formats with unquoted strings write the two alike.
    return chance.choice(
        [
            *[_object(chance, depth - 1)] * 5,
            ({"type": "array", "items": schema, "minItems": 1, "maxItems": 3}, [value] * chance.randint(1, 3)),
            ({"type": "array", "prefixItems": [{"type": "null"}, schema], "items": False}, [None, value]),
            ({"anyOf": [{"anyOf": [{"not": {}}, schema]}, {"type": "null"}]}, nullable),
            ({**record, "propertyNames": {"type": "string", "maxLength": 8}}, {"New York": value}),
            ({**record, "propertyNames": {"enum": ["a", "b"]}}, {"b": value, "a": value}),
            ({"type": "object", "patternProperties": {"^x": schema}, "additionalProperties": False}, {"x1": value}),
            ({"oneOf": tagged}, {"v": value, "kind": "b"}),
            ({"allOf": halves}, {"b": value, "a": value}),
        ]
    )


def _object(chance, depth):
    members = {name: _value(chance, depth) for name in chance.sample(NAMES, chance.randint(1, 4))}
    required = [name for name in members if chance.random() < 0.5]
    schema = {"type": "object", "properties": {name: each for name, (each, _) in members.items()}, "required": required}
    values = [(name, value) for name, (_, value) in members.items() if name in required or chance.random() < 0.7]
    schema |= chance.choice([{}, {"additionalProperties": {"type": "integer"}}, *[{"additionalProperties": False}] * 2])
    is_open = schema.get("additionalProperties", True)
    if is_open and chance.random() < 0.5:
        values.append(("limits", 3))
    if chance.random() < 0.2:
        schema[chance.choice(["maxProperties", "maxProperties" if is_open else "minProperties"])] = len(values)
    chance.shuffle(values)
    if "additionalProperties" not in schema:  # A forced call takes an uninvited member only after the required ones.
        values.sort(key=lambda member: member[0] not in members)
    return schema, dict(values)
