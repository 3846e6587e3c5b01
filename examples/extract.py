"""Read many texts into a pydantic model. Where `dsd up` does not run, set DSD_JOIN to the swarm's address or code."""

from pydantic import BaseModel, Field

from dsd_client import DsdError, SyncClient

TEXTS = ["Ada ordered 2 lamps.", "Ben ordered 3 chairs.", "Cleo ordered 4 mugs."]


class Order(BaseModel):
    customer: str = Field(description="The buyer's first name")
    quantity: int = Field(description="How many were ordered")
    item: str = Field(description="What was ordered")


answers = SyncClient(retries=2).chat_many(TEXTS, system="Extract the order as JSON.", schema=Order, max_tokens=96)
for text, answer in zip(TEXTS, answers, strict=True):
    print(text, "->", answer if isinstance(answer, DsdError) else answer.value)
