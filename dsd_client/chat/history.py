"""The turns of a chat, as the tokens of one growing prompt."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from dsd_client.chat.begun_thought import begun_thought, with_open_reasoning
from dsd_client.chat.boundaries import find_boundaries
from dsd_client.chat.documents.files import Document
from dsd_client.chat.image_marks import ImageMarks, encode_marked, images_in
from dsd_client.chat.prompt_encoder import PromptEncoder
from dsd_client.chat.prompt_settings import prompt_settings
from dsd_client.chat.rendering import Ending, MessageOffsets, render_with_offsets
from dsd_client.chat.saved_chat import SavedChat
from dsd_client.chat.turns import SUSPECT_CHARACTERS_PER_TOKEN, Turns
from dsd_client.processing.control_tokens import ControlTokens
from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.images.encoder import ImageEncoder
from dsd_client.processing.images.prompt import ImagePrompt, PromptImage, without_images
from dsd_client.processing.output.output_format import OutputFormat, detect_reasoning_format
from dsd_client.processing.output.output_parser import OutputParser, OutputPart, reasoning_in, text_in
from dsd_client.processing.prompt_length import PIECE_CHARACTERS, refuse_count
from dsd_client.processing.reasoning_effort import EFFORT, SWITCH
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_cache import TokenCache
from dsd_core.errors import PromptTooLong, UsageError
from dsd_core.speculation.images import is_image_token
from dsd_engine.chat.template import USER, template_source

REASONING = "reasoning_content"
END = 64
"""The number of characters at the end of a prompt that are checked for a reasoning tag written by the template."""
RESERVED_VARIABLES = frozenset(
    {"conversation", "messages", "tools", "documents", "chat_template", "add_generation_prompt", "tokenize"}
    | {"continue_final_message", "template", "names_line"}
)
"""Chat template variables that callers cannot set, because the chat layer supplies them."""


@dataclass(slots=True)
class ChatHistory:
    """A conversation's messages and tokens.

    Each prompt extends the last completion token for token, so only the new turn has to be sent.
    """

    target: TargetModel
    system: str | None = None
    messages: list[dict[str, Any]] = field(default_factory=list)
    tools: Sequence[Mapping[str, Any]] = ()
    """The definitions of the tools that the model may call, in OpenAI's format."""
    variables: Mapping[str, Any] = field(default_factory=dict)
    """Extra chat template variables, such as `enable_thinking`. Variables that the template does not use are ignored."""
    _tokens: list[int] = field(default_factory=list)
    _text: str = ""
    """The rendered text of `_tokens`, with quotes around the control tokens that the template did not write."""
    ending: Ending = Ending.NEW_TURN
    images: ImageEncoder | None = None
    """The client's image encoder. Without one, images become notes."""
    _marks: ImageMarks | None = None
    _images: Sequence[PromptImage] = ()
    """The images that the marks in `_text` stand for."""
    token_cache: TokenCache = field(default_factory=TokenCache, compare=False, repr=False)
    dropped: int = 0
    """The number of oldest messages that prompts leave out. They are still saved and exported."""
    _offsets: MessageOffsets = field(default_factory=MessageOffsets, compare=False)
    reasoning_from: int = 0
    """The index of the first message whose reasoning prompts keep. That of earlier ones is still saved and exported."""

    @property
    def stop(self) -> tuple[str, ...]:
        """The stop strings that keep a model without a chat template from writing the user's next turn."""
        return () if self._has_template else (f"\n{USER}:",)

    def prompt(self, said: str, images: Sequence[str] = (), documents: Sequence[Document] = ()) -> list[int]:
        """Append a user message, after the images with these `data:` URLs and the documents, and return the prompt's token ids.

        Raises UsageError if an image is invalid or the template rejects the message, and what loading the projector raises.
        """
        attached = {"images": [{"at": 0, "url": url} for url in images]} if images else {}
        self.messages.append({"role": "user", **_after_documents(said, documents), **attached})
        before, known = self._text, self._images
        self._render()
        if self._tokens and self._text.startswith(before) and self._images[: len(known)] == known:
            self._tokens += self._tokenize(self._text[len(before) :], continues=True)
            self._tokens = _with_one_bos(self._tokens, self.target.tokenizer)  # A saved chat may lack it.
        else:
            self._tokens = self._encode(self._text)
        return self.last_prompt

    def shorter_prompt(self, dropped: int, reasoning_from: int) -> list[int]:
        """Leave old messages and reasoning out of this and later prompts, and return the prompt's token ids."""
        self.dropped, self.reasoning_from = dropped, reasoning_from
        self._render()
        self._tokens = self._encode(self._text)
        return self.last_prompt

    async def read_images(self) -> None:
        """Load the projector and read the images without occupying a shared thread, as rendering otherwise would."""
        await self._image_marks.read(self._prompt_messages)

    def whole_prompt(self, context: int | None = None) -> list[int]:
        """Return the token ids of all messages, for callers that manage the message list themselves.

        A prompt of far more than `context` tokens raises PromptTooLong before all of it has been rendered or tokenized.
        """
        if context is not None:
            self._refuse_oversized(context)
        self._render()
        return self._as_prompt(self._encode(self._text, context))

    def boundaries(self, prompt: Sequence[int]) -> tuple[int, ...]:
        """Return the token counts at which later prompts are likely to branch off from `prompt`, which is the last one."""
        return find_boundaries(self._text, self._offsets, prompt, self._control, self._encode)

    @property
    def settings(self) -> Mapping[str, int]:
        """The `prompt_settings` of the template variables."""
        return prompt_settings(self.target.tokenizer, self._known_variables)

    @property
    def last_prompt(self) -> list[int]:
        """The token ids that `prompt` or `shorter_prompt` has just returned."""
        return self._as_prompt(self._tokens)

    @property
    def has_reasoning(self) -> bool:
        """Whether prompts still have the reasoning of any message."""
        return any(REASONING in message for message in self.messages[self.reasoning_from :])

    @property
    def dropped_reasoning(self) -> int:
        """The number of messages that prompts have without their reasoning."""
        return sum(REASONING in message for message in self.messages[self.dropped : self.reasoning_from])

    @property
    def image_count(self) -> int:
        """The number of images in the last prompt."""
        return len(tuple(images_in(self._text, self._images))) if self._images else 0

    @property
    def output_format(self) -> OutputFormat:
        """The output format for the last prompt, which may already have started the assistant's turn."""
        if (thought := self._begun_thought) is not None:
            form = detect_reasoning_format(self.target.tokenizer)
            return replace(form, is_thinking=True, continues_reasoning=bool(thought.strip()))
        if self.ending is Ending.CONTINUED:
            return detect_reasoning_format(self.target.tokenizer).within_content()
        return detect_reasoning_format(self.target.tokenizer).after(self._text[-END:])

    def add_completion(self, text: str, token_ids: list[int], parts: Sequence[OutputPart] | None = None) -> None:
        """Append a completion to the conversation. Its end token is dropped, because the template writes its own.

        `parts` are those of `OutputParser.read_whole`, which also knows whether the reasoning was closed by force.
        """
        parts = self._parse(text, token_ids) if parts is None else parts
        thoughts = reasoning_in(parts)
        self.messages.append({"role": "assistant", "content": text_in(parts), **({REASONING: thoughts} if thoughts else {})})
        ended = bool(token_ids) and token_ids[-1] in self.target.end_tokens
        tokens, shown = self._shown(text, token_ids[:-1] if ended else token_ids)
        self._tokens += tokens
        self._text += self._control.quote(shown)

    def as_saved_chat(self) -> SavedChat:
        """Return the conversation in its saved form."""
        tokens, text = ([], "") if self._images else (self._tokens, self._text)  # Image tokens depend on the projector.
        manifest = self.target.shape.manifest_hash
        return SavedChat(manifest, self.system, self.messages, tokens, text, self.dropped, self.reasoning_from)

    def restore(self, saved: SavedChat) -> None:
        """Replace the conversation with a saved one. The saved tokens are reused only if they belong to the same model."""
        self.system, self.messages[:] = saved.system, [dict(message) for message in saved.messages]
        shape = self.target.shape
        is_same = saved.manifest == shape.manifest_hash and max(saved.tokens, default=0) < shape.vocab_size
        self._tokens, self._text = (list(saved.tokens), saved.text) if is_same else ([], "")
        self._images, self._marks = (), None
        self.dropped, self.reasoning_from = saved.dropped, saved.reasoning_from

    def forget(self) -> None:
        self.messages.clear()
        self.dropped = self.reasoning_from = 0
        self.token_cache = TokenCache()
        self._tokens.clear()
        self._text, self._images, self._marks = "", (), None

    def forget_last_turn(self) -> None:
        """Drop the last message: a user's that got no completion, or a completion that is to be replaced."""
        self.messages.pop()
        self.reasoning_from = min(self.reasoning_from, len(self.messages))
        self._tokens.clear()
        self._text, self._images, self._marks = "", (), None

    @property
    def _prompt_messages(self) -> list[dict[str, Any]]:
        older = self.messages[self.dropped : self.reasoning_from]
        bare = [{name: value for name, value in message.items() if name != REASONING} for message in older]
        return self._system_messages + bare + self.messages[self.dropped + len(bare) :]

    @property
    def _system_messages(self) -> list[dict[str, Any]]:
        return [{"role": "system", "content": self.system}] if self.system else []

    def _parse(self, text: str, token_ids: list[int]) -> list[OutputPart]:
        reader, detokenizer, parts = OutputParser(self.output_format), self._detokenizer(), list[OutputPart]()
        for token in token_ids:
            if not text.startswith(piece := detokenizer.push(token)):
                break
            reader.note(token)
            parts += reader.push(piece)
            text = text.removeprefix(piece)
        return [*parts, *reader.push(text), *reader.flush()]

    def _detokenizer(self) -> Detokenizer:
        tokenizer = self.target.tokenizer
        return Detokenizer(tokenizer, without_images(self._tokens), marks=self.output_format.marks(tokenizer))

    def _shown(self, text: str, token_ids: list[int]) -> tuple[list[int], str]:
        """Return the completion tokens that `text` covers, and their text. A stop string or a partial character goes."""
        reader, shown, whole = self._detokenizer(), "", 0
        for count, token in enumerate(token_ids, start=1):
            certain = reader.push(token)
            if not text.startswith(shown + certain):
                return token_ids[:whole], shown
            if certain:
                shown, whole = shown + certain, count
        is_covered = text.startswith(shown + reader.flush())
        return (token_ids, text) if is_covered else (token_ids[:whole], shown)

    @property
    def _has_template(self) -> bool:
        return bool(template_source(self.target.tokenizer))

    @property
    def _control(self) -> ControlTokens:
        return ControlTokens.of(self.target.tokenizer)

    @property
    def _image_marks(self) -> ImageMarks:
        self._marks = self._marks or ImageMarks(self.images)
        return self._marks

    @property
    def _begun_thought(self) -> str | None:
        return begun_thought(self.target.tokenizer, self.messages[-1]) if self.ending is Ending.CONTINUED else None

    def _refuse_oversized(self, context: int) -> None:
        """Raise PromptTooLong if a part of the messages far exceeds `context`. Some templates take quadratic time."""
        turns = Turns(self._prompt_messages)
        suspect = turns.suspect_characters(context, PromptEncoder(self.target, self.token_cache).encode)
        # Only the template knows what it keeps of the assistant's texts, and what a message's tags take.
        for kept in turns.tails(max(PIECE_CHARACTERS, suspect)):
            tail = ChatHistory(self.target, None, kept, self.tools, self.variables, token_cache=self.token_cache)
            tail.ending = self.ending
            try:
                tail._refuse_long_texts(context)
                tail._render()
                refuse_count(len(tail._encode(tail._text, context)), context)
            except PromptTooLong:
                raise
            except UsageError:  # The whole chat's error names the right message.
                break
        self._refuse_long_texts(context)

    def _refuse_long_texts(self, context: int) -> None:
        """Count the start of the texts that all templates keep, which costs less than rendering megabytes of them."""
        kept = "".join(message["content"].strip() for message in self._prompt_messages if message["role"] != "assistant")
        if len(kept) > SUSPECT_CHARACTERS_PER_TOKEN * context:
            PromptEncoder(self.target, self.token_cache, context).refuse_oversized(kept)

    def _render(self) -> None:
        """Render all messages into `_text` and `_images`."""
        messages, images = self._image_marks.mark(self._prompt_messages, self._control.quote)
        tokenizer, tools, variables = self.target.tokenizer, self._control.quote(self.tools), self._known_variables
        if (thought := self._begun_thought) is not None and (tags := detect_reasoning_format(tokenizer).thoughts):
            prompt, self._offsets = render_with_offsets(tokenizer, messages[:-1], tools, variables, Ending.NEW_TURN)
            self._text = with_open_reasoning(prompt, tags) + self._control.quote(thought)
        else:
            self._text, self._offsets = render_with_offsets(tokenizer, messages, tools, variables, self.ending)
        self._images = tuple(images)

    def _as_prompt(self, tokens: list[int]) -> list[int]:
        """Return a copy of the tokens of `_text`, which knows its images if it has any."""
        return ImagePrompt(tokens, images_in(self._text, self._images)) if self._images else list(tokens)

    @property
    def _known_variables(self) -> dict[str, Any]:
        """The variables that the template mentions, and the reasoning settings that `apply_template` translates for it.

        Any other could be taken for an option of `apply_chat_template`.
        """
        template = template_source(self.target.tokenizer)
        return {
            name: self._control.quote(value)
            for name, value in self.variables.items()
            if name in (EFFORT, SWITCH) or (name not in RESERVED_VARIABLES and re.search(rf"\b{re.escape(name)}\b", template))
        }

    def _encode(self, text: str, context: int | None = None) -> list[int]:
        return _with_one_bos(self._tokenize(text, continues=False, context=context), self.target.tokenizer)

    def _tokenize(self, text: str, *, continues: bool, context: int | None = None) -> list[int]:
        encoder = PromptEncoder(self.target, self.token_cache, context)

        def encode(part: str, follows_image: bool) -> list[int]:
            return encoder.encode(part, continues=continues or follows_image)

        return encode_marked(text, self._images, encode)


def _after_documents(said: str, documents: Sequence[Document]) -> dict[str, Any]:
    """Return a message's `content` as the APIs' file parts give it, and its `documents` (see `chat_store.messages`)."""
    content, listed = "", []
    for document in documents:
        content += f"{document.shown}\n"
        details = {"pages": document.pages, "warnings": document.warnings}
        listed.append({"name": document.name, "end": len(content)} | {name: each for name, each in details.items() if each})
    return {"content": content + said, **({"documents": listed} if listed else {})}


def _with_one_bos(tokens: list[int], tokenizer: Any) -> list[int]:
    """Start a prompt with exactly one BOS if the tokenizer adds one, however many the template wrote."""
    bos = list(added_prefix(tokenizer))
    if not bos:
        return tokens
    start = place = 0
    while place < len(tokens):
        if tokens[place : place + len(bos)] == bos:
            start = place = place + len(bos)
        elif is_image_token(tokens[place]) or tokenizer.decode([tokens[place]]).strip():
            break
        else:  # A template may write white space before its BOS.
            place += 1
    return bos + tokens[start:]


@lru_cache(maxsize=8)
def added_prefix(tokenizer: Any) -> tuple[int, ...]:
    """Return the tokens that the tokenizer puts before every text: none, BOS, or GLM's two."""
    bare, whole = (list(tokenizer.encode("a", add_special_tokens=added)) for added in (False, True))
    return tuple(whole[: whole.index(bare[0])]) if bare and bare[0] in whole else ()
