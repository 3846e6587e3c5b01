"""The routes /tokenize, /detokenize and /tokenizer_info. They take the fields of both llama.cpp and vLLM."""

import asyncio
from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Request, Response
from fastapi.responses import JSONResponse
from pydantic import Field, StrictBool
from typing_extensions import TypedDict

from dsd_client.chat.messages import Body, FunctionTool, InvalidRequest, Message, Text
from dsd_client.chat.request import ToolChoice
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.endpoint import caller_of
from dsd_client.gateway.openai.fields import TemplateFields
from dsd_client.gateway.openai.log_probabilities import text_of
from dsd_client.gateway.protocol.inference import MAX_TOOLS, InferenceRequest
from dsd_client.processing.control_tokens import ControlTokens
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_bytes import token_bytes


class TokenizeRequest(TemplateFields):
    """One of `content`, `prompt` and `messages` is required.

    By default a BOS token is added to vLLM's `prompt`, but not to llama.cpp's `content`.
    """

    model: Text | None = None
    content: Text | None = Field(None, description="llama.cpp's field. No BOS is added by default.")
    prompt: Text | None = Field(None, description="vLLM's field. A BOS is added by default, if the tokenizer has one.")
    messages: Annotated[list[Message], Field(min_length=1)] | None = None
    tools: Annotated[list[FunctionTool], Field(max_length=MAX_TOOLS)] | None = None
    add_special: StrictBool | None = None
    add_special_tokens: StrictBool | None = None
    parse_special: StrictBool = Field(True, description="With false, the spelling of a control token is ordinary text.")
    with_pieces: StrictBool | None = Field(None, description="Return each token as an object with its id and text.")
    return_token_strs: StrictBool | None = None

    def as_inference(self) -> InferenceRequest:
        return InferenceRequest(self._chat(self.messages or (), ToolChoice.of(self.tools or (), "none")), self.model)

    def encode(self, target: TargetModel, text: str) -> list[int]:
        """Tokenize `text` as this request asks."""
        wishes = (self.add_special, self.add_special_tokens, self.prompt is not None)
        adds_special = next(wish for wish in wishes if wish is not None)
        if self.parse_special:
            return target.encode(text, add_special_tokens=adds_special)
        control = ControlTokens.of(target.tokenizer)
        return control.encode(control.quote(text), target, add_special_tokens=adds_special)


class DetokenizeRequest(Body):
    model: Text | None = None
    tokens: list[Annotated[int, Field(ge=0)]]


class Piece(TypedDict):
    id: int
    piece: str | list[int]
    """The token's text, or as in llama.cpp its bytes if it has only a part of a character."""


class Tokenized(TypedDict):
    tokens: list[int] | list[Piece]
    count: int
    max_model_len: int
    token_strs: list[str] | None


class Detokenized(TypedDict):
    """The text, under llama.cpp's name and under vLLM's."""

    content: str
    prompt: str


class TokenizerInfo(TypedDict):
    bos_token: str | None
    eos_token: str | None
    pad_token: str | None
    chat_template: Any


def tokenization_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter()

    @routes.post("/tokenize", response_model=Tokenized)
    async def tokenize(body: TokenizeRequest, request: Request) -> Response:
        if sum(given is not None for given in (body.content, body.prompt, body.messages)) != 1:
            raise InvalidRequest("content, prompt and messages are alternatives", "content", "send exactly one of them")
        async with gateway.reading(body.model) as model:
            target, preprocessor = model.client.target, gateway.preprocessor(model)
            if body.messages:
                chat = await gateway.with_document_texts(body.as_inference(), caller_of(request))
                ids = await preprocessor.tokenize(chat, caller_of(request))
            else:
                ids = await preprocessor.tokenize_text(body.content or body.prompt or "", partial(body.encode, target))
            context_length = await model.client.context_length()
            return await asyncio.to_thread(lambda: JSONResponse(_tokenized(body, list(ids), target, context_length)))

    @routes.post("/detokenize")
    async def detokenize(body: DetokenizeRequest) -> Detokenized:
        async with gateway.reading(body.model) as model:
            target = model.client.target
            if max(body.tokens, default=0) >= target.shape.vocab_size:
                cause = f"tokens has ids outside the vocabulary of {target.shape.vocab_size}"
                raise InvalidRequest(cause, "tokens", "send those of this model's /tokenize")
            text = await asyncio.to_thread(target.tokenizer.decode, body.tokens, skip_special_tokens=False)
        return {"content": text, "prompt": text}

    @routes.get("/tokenizer_info")
    async def tokenizer_info(model: str | None = None) -> TokenizerInfo:
        """Return the special tokens and the chat template, with which lm-eval needs no tokenizer of its own."""
        target = (await gateway.picker.unserved(model) or await gateway.picker.get(model)).client.target
        bos, eos, pad = (getattr(target.tokenizer, f"{name}_token_id", None) for name in ("bos", "eos", "pad"))
        bos, eos, pad = (None if token is None else text_of(target.tokenizer, token) for token in (bos, eos, pad))
        return {"bos_token": bos, "eos_token": eos, "pad_token": pad, "chat_template": target.tokenizer.chat_template}

    return routes


def _tokenized(body: TokenizeRequest, ids: list[int], target: TargetModel, context_length: int) -> Tokenized:
    shown = ids if body.with_pieces or body.return_token_strs else []
    # An image's tokens have ids above the vocabulary.
    texts = [text_of(target.tokenizer, token) if token < target.shape.vocab_size else "" for token in shown]
    pieces = [
        Piece(id=token, piece=list(token_bytes(target.tokenizer, token)) if "\ufffd" in text else text)
        for token, text in zip(ids, texts, strict=False)
    ]
    return {
        "tokens": pieces if body.with_pieces else ids,
        "count": len(ids),
        "max_model_len": context_length,
        "token_strs": texts if body.return_token_strs else None,
    }
