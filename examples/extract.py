"""Read facts from a text into a pydantic model. Pass the addresses or join tokens of your nodes."""

import sys
from typing import Literal, assert_type

from pydantic import BaseModel, Field

from dsd_client import DsdError, Result, SyncClient


class Collector(BaseModel):
    name: Literal["Mia", "Tom"]
    shells: int = Field(ge=0, le=999)


try:
    with SyncClient(join=sys.argv[1:]) as client:
        question = "Mia has 17 shells. She finds 25 more. How many shells does Mia have?"
        answer = client.chat([{"role": "user", "content": question}], schema=Collector, max_tokens=64)
except DsdError as error:  # also if a validator of the model refuses the answer, which is then in error.text
    sys.exit(str(error))

assert_type(answer.value, Collector | None)  # what a type checker knows
assert_type(answer.result, Result)
if answer.value is None:
    sys.exit(f"the answer was truncated after {len(answer.result.tokens)} tokens")
print(f"{answer.value.name} has {answer.value.shells} shells")
