"""The KV cache that a turn reserves for its completion, at first and after the stages have refused that."""

from dataclasses import dataclass

from dsd_client.swarm.capacity import KvCacheTooSmall, prompt_too_long
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import MAX_NEW_TOKENS
from dsd_core.errors import OutOfCapacity, PromptTooLong


@dataclass(frozen=True, slots=True)
class Reservation:
    """The KV cache that a session asks for beyond its prompt, in tokens."""

    tokens: int
    least: int
    """The size below which halving stops. Only a shorter context lowers `tokens` further."""

    def after(self, refusal: OutOfCapacity, prompt_tokens: int, max_positions: int) -> "Reservation":
        """Return the reservation to retry with: all that fits if the refusal names a limit, and otherwise half.

        Raises PromptTooLong if no token fits. Re-raises a refusal that has a retry hint or follows output, or at `least`.
        """
        if refusal.token_ids:
            raise refusal
        if isinstance(refusal, KvCacheTooSmall):
            if refusal.limit <= prompt_tokens:
                raise prompt_too_long(prompt_tokens, refusal.limit, max_positions) from None
            return Reservation(refusal.limit - prompt_tokens, self.least)
        if refusal.retry_after is not None or self.tokens <= self.least:
            raise refusal
        return Reservation(max(self.least, self.tokens // 2), self.least)


async def first_reservation(
    client: SwarmClient, prompt_tokens: int, max_new_tokens: int | None, min_new_tokens: int | None = None
) -> Reservation:
    """Return `max_new_tokens` as far as the model allows, or the client's default if only the context would end the answer.

    Stages that lack the capacity may lower it to `min_new_tokens`. That defaults to `max_new_tokens`, or else MAX_NEW_TOKENS.
    Raises PromptTooLong if the prompt fills the model's own context.
    """
    max_positions = client.target.shape.max_positions
    if prompt_tokens >= max_positions:
        raise PromptTooLong.of(prompt_tokens, await client.context_length())
    if max_new_tokens is not None:
        max_new_tokens = min(max_new_tokens, max_positions - prompt_tokens)
    enough = min_new_tokens or max_new_tokens or MAX_NEW_TOKENS
    if max_new_tokens is not None and max_new_tokens <= enough:
        return Reservation(max_new_tokens, max_new_tokens)
    free = max(1, await client.context_length() - prompt_tokens)
    least = min(enough, free)
    if max_new_tokens is not None and max_new_tokens < free:
        return Reservation(max_new_tokens, least)
    default = max(least, await client.default_max_tokens(prompt_tokens))
    return Reservation(min(default, max_new_tokens or default), least)
