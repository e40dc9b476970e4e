"""Converts text to token ids and back, with `tokenizers` and `jinja2`, and for some GGUF files with llama.cpp."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cached_property, lru_cache, partial
from operator import itemgetter
from pathlib import Path
from typing import Any

from tokenizers import Encoding, Tokenizer

from mesh.errors import ModelError, RequestError, context_exceeded, one_line
from mesh.models.files import FROM_GGUF
from mesh.models.pooling import PoolingSettings, pooling_settings
from mesh.models.text.chat_prompt import ChatPrompt
from mesh.models.text.chat_template import DEFAULT, PLAIN, ChatTemplate
from mesh.models.text.content_parts import ContentPartsTemplate
from mesh.models.text.detokenizer import DecodingRules, Detokenizer
from mesh.models.text.library_tokenizer import VOCABULARY, LibraryTokenizer
from mesh.models.text.markup import CHANNEL, MESSAGE, NO_MARKS, OwnMarks, is_mark
from mesh.models.text.modelfile_prompt import ModelfilePrompt
from mesh.models.text.modelfile_template import ModelfileTemplate
from mesh.models.text.tokenizer_files import (
    eos_ids,
    rows_of,
    sampling_defaults,
    settings_of,
    size_of,
    special_tokens,
    templates_of,
    tokenizer_of,
)
from mesh.models.vision.families import VisionFamily
from mesh.models.vision.settings import read_vision

#: How SentencePiece writes a space in its tokens.
_SPACE = "\u2581".encode()

Prompt = str | Sequence[int] | Sequence[Mapping[str, Any]]
#: WordPiece makes one unknown token of a word of more characters than this.
_LONGEST_WORD = 100


class Text:
    """A model's tokenizer and chat template."""

    def __init__(
        self,
        tokenizer: Tokenizer,
        template: str | Mapping[str, str] | None,
        special: Mapping[str, str],
        eos: Iterable[int],
        *,
        vocab: int | None = None,
        clean: bool = False,
        defaults: Mapping[str, Any] | None = None,
        name: str = "the model",
        pooling: PoolingSettings | None = None,
        encoder: LibraryTokenizer | None = None,
        vision: VisionFamily | None = None,
        no_vision: str = "",
        is_gguf: bool = False,
        now: Callable[[], datetime] = datetime.now,
    ) -> None:
        self._tokenizer = tokenizer
        #: If set, it encodes text in place of `tokenizer`.
        self._encoder = encoder
        kind = ChatTemplate if vision is None else partial(ContentPartsTemplate, written=vision.written)
        self._template = kind(template, special, name=name, now=now)
        #: Whether chats from the HTTP APIs are continued as plain text. Clients of Ollama and llama-server expect an
        #: answer from a GGUF model without a template, and those of vLLM an error from any other.
        self.has_plain_chats = is_gguf and not template
        self._api_template = kind(PLAIN, special, name=name, now=now) if self.has_plain_chats else self._template
        #: The source of the model's default chat template; empty if it has none.
        self.file_template = template if isinstance(template, str) else (template or {}).get(DEFAULT, "")
        self._now = now
        #: How the model takes images; None if it takes none.
        self.vision = vision
        #: Why its settings for images cannot be used; empty if they can, or it has none.
        self.no_vision = no_vision
        self._decoding = DecodingRules(tokenizer, clean=clean)
        self._name = name
        self._chats: dict[bool, ChatPrompt] = {}
        self._marks: dict[bool, dict[str, int]] = {}
        #: The sampling options that the model's authors recommend.
        self.defaults = dict(defaults or {})
        #: The token ids that end a stream.
        self.eos = frozenset(eos)
        self.pooling = pooling or PoolingSettings()
        #: The number of the model's embeddings. It may exceed the tokenizer's size (padding ids, which the model can
        #: generate but which have no text), or be smaller (a token added only to the tokenizer).
        self.vocab: int = size_of(tokenizer) if vocab is None else vocab

    @classmethod
    def load(cls, folder: str | Path, *, now: Callable[[], datetime] = datetime.now) -> Text:
        """Read a folder's tokenizer, templates and end tokens, and the number of its model's embeddings.

        Raises ModelError where a file is missing or damaged.
        """
        folder = Path(folder)
        settings = settings_of(folder)
        tokenizer = tokenizer_of(folder, settings)
        special = special_tokens(settings)
        try:
            vision, no_vision = read_vision(folder), ""
        except ModelError as error:  # such a model still reads text
            vision, no_vision = None, str(error).replace(str(folder), folder.name)
        return cls(
            tokenizer,
            templates_of(folder, settings),
            special,
            eos_ids(folder, tokenizer, special),
            vocab=rows_of(folder, tokenizer),
            clean=_cleans(tokenizer, settings),
            defaults=sampling_defaults(folder),
            name=folder.name,
            pooling=pooling_settings(folder),
            encoder=LibraryTokenizer(folder / VOCABULARY) if (folder / VOCABULARY).is_file() else None,
            vision=vision,
            no_vision=no_vision,
            is_gguf=(folder / FROM_GGUF).is_file(),
            now=now,
        )

    def encode(
        self,
        prompt: Prompt,
        *,
        context: int | None = None,
        tools: Sequence[Mapping[str, Any]] = (),
        begin: str = "",
        add_special_tokens: bool = True,
    ) -> list[int]:
        """Tokenise a text or chat messages [{"role", "content"}, ...], or validate a list of token ids.

        A chat is rendered with `tools`, up to the start of the assistant's turn plus the prefix `begin`.
        `add_special_tokens` applies only to a text. Raises RequestError if the prompt is empty, malformed, has unknown
        ids, or does not fit in `context` tokens. A text that is clearly too long is rejected before tokenising.
        """
        if not isinstance(prompt, str) and prompt and all(isinstance(item, Mapping) for item in prompt):
            # The template writes the special tokens itself, as transformers' apply_chat_template has it.
            text = self.render(prompt, tools) + begin  # type: ignore[arg-type]
            ids = self._tokenized(text, context, add_special_tokens=False)
        elif isinstance(prompt, str):
            ids = self._tokenized(prompt, context, add_special_tokens=add_special_tokens)
        else:
            ids = self._encoded(prompt, context)
        if not ids:
            raise RequestError("the prompt is empty: it gives no tokens", field="prompt")
        if context is not None and len(ids) >= context:
            raise context_exceeded(f"{len(ids)} tokens", context)
        return ids

    def encode_input(self, item: str | Sequence[int], query: str | None, limit: int, *, truncate: bool) -> list[int]:
        """Tokenise one input of an embedding or rerank request, with special tokens, to at most `limit` ids.

        A longer input is cut if `truncate`. With a `query`, the pair is encoded, and `vocab` is added to each id of
        token type 1. The model's default prompt goes before the first text. Raises RequestError.
        """
        if query is not None:
            query = self.pooling.prompt + query
        elif isinstance(item, str):
            item = self.pooling.prompt + item
        if not isinstance(item, str):
            ids = [self._checked(token) for token in item[: limit + (not truncate)]]
            count = len(ids) if truncate else len(item)
        elif self._encoder is not None and query is not None:
            ids = self._pair(self._encoder, query, item, limit, truncate=truncate)
            count = len(ids)
        elif self._encoder is not None:
            longest = (limit + 1) * max(self._longest_token, _LONGEST_WORD)
            ids = self._tokenized(item[:longest] if truncate else item, None if truncate else limit + 1)
            if truncate and len(ids) > limit:
                closing = [token for token in self._tokenized("", None)[-1:] if token == ids[-1]]
                ids[limit - len(closing) :] = closing
            count = len(ids)
        else:
            found = self._encoding([item] if query is None else [query, item], limit, truncate=truncate)
            kinds = found.type_ids if query is not None else [0] * len(found)
            ids = [self._checked(token) + self.vocab * kind for token, kind in zip(found.ids, kinds, strict=True)]
            count = len(ids)
        if not ids:
            raise RequestError("the prompt is empty: it gives no tokens", field="prompt")
        if count > limit:
            raise context_exceeded(f"{count} tokens", limit)
        return ids

    def _pair(self, encoder: LibraryTokenizer, query: str, document: str, limit: int, *, truncate: bool) -> list[int]:
        """Tokenise a GGUF reranker's input. Only the document is cut. Raises RequestError."""
        longest, template = (limit + 1) * max(self._longest_token, _LONGEST_WORD), self.pooling.template
        if len(query) > longest or (len(document) > longest and not truncate):
            raise context_exceeded(f"{len(query) + len(document)} characters", limit, " tokens")
        try:
            ids, closing = encoder.encode_pair(_utf8(query), _utf8(document[:longest]), template)
            if truncate and len(ids) > limit > len(encoder.encode_pair(query, "", template)[0]):
                del ids[limit - closing : len(ids) - closing]
        except ModelError as error:
            raise RequestError(f"the tokenizer of {self._name} refuses it: {error}") from error
        return ids

    def _encoding(self, texts: Sequence[str], limit: int, *, truncate: bool) -> Encoding:
        """Tokenise a text or a pair, but of a long one only enough to fill `limit` tokens. Raises RequestError."""
        left, longest = self.pooling.truncates_left, (limit + 1) * max(self._longest_token, _LONGEST_WORD)
        while True:
            parts = [text[-longest:] if left else text[:longest] for text in texts]
            try:
                if truncate:
                    self._tokenizer.enable_truncation(limit, direction="left" if left else "right")
                first, *second = map(str.lower, parts) if self.pooling.lower_case else parts
                found = self._tokenizer.encode(first, second[0] if second else None)
            except Exception as error:  # the library raises plain Exception
                raise RequestError(f"the tokenizer of {self._name} refuses it: {one_line(error)[:200]}") from error
            finally:
                self._tokenizer.no_truncation()
            if longest >= max(map(len, texts)) or (truncate and len(found) == limit):
                return found
            if len(found) > limit:
                raise context_exceeded(f"{sum(map(len, texts))} characters", limit, " tokens")
            longest *= 4  # one token can stand for any number of characters

    def _encoded(self, prompt: Prompt, context: int | None) -> list[int]:
        """Validate a prompt that is given as token ids."""
        if not isinstance(prompt, Sequence) or not prompt:
            raise RequestError("the prompt is empty: give a text, chat messages or token ids", field="prompt")
        if context is not None and len(prompt) >= context:
            return list(prompt)  # type: ignore[arg-type]  # too many to look at
        return [self._checked(item) for item in prompt]

    def decode(self, ids: Sequence[int]) -> str:
        """Decode token ids to text, including special tokens."""
        return str(self._tokenizer.decode(list(ids), skip_special_tokens=False))

    def differs(self, other: Text) -> str:
        """Compare two tokenizers, and describe the first id that maps to different tokens; empty if there is none.

        Ids that either tokenizer lacks are skipped.
        """
        theirs = {id: token for token, id in other._tokenizer.get_vocab().items()}
        for token, id in sorted(self._tokenizer.get_vocab().items(), key=itemgetter(1)):
            if theirs.get(id, token) != token:
                return f"{id} is {token!r:.40} to one and {theirs[id]!r:.40} to the other"
        return ""

    def spell(self, token: int) -> bytes:
        """The bytes of one token's text, or of its name for a special token."""
        raw = self._decoding.raw(token) or (self._tokenizer.id_to_token(token) or "").encode()
        return raw.replace(_SPACE, b" ")

    def render(self, messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]] = ()) -> str:
        """The chat template's text for `messages`, ready for the assistant's turn. Raises RequestError."""
        return self._template.render(messages, tools)

    def chat(self, *, with_tools: bool) -> ChatPrompt:
        """The cached `ChatPrompt` that renders chats from the HTTP APIs. Raises RequestError if there is no
        template.
        """
        if with_tools not in self._chats:
            self._chats[with_tools] = ChatPrompt(self._api_template, with_tools=with_tools)
        return self._chats[with_tools]

    def modelfile_chat(self, source: str) -> ModelfilePrompt:
        """The cached renderer of a Modelfile's TEMPLATE. Raises RequestError if that cannot be parsed."""
        image = "" if self.vision is None else self.vision.written
        return _modelfile_chat(source, image, self._now, stands_alone=not self.file_template)

    def begins_with_bos(self, prompt: str) -> bool:
        """Whether a prompt begins with the token that the tokenizer would put before it."""
        return bool(self._bos) and prompt.startswith(self._bos)

    @cached_property
    def _bos(self) -> str:
        return self.decode(self._tokenized("", None)[:1])

    @property
    def can_reason(self) -> bool:
        """Whether the model has a chat template with marks for reasoning."""
        try:
            chat = self.chat(with_tools=False)
        except RequestError:
            return False
        return chat.harmony or chat.reasoning is not None

    @cached_property
    def special(self) -> dict[str, int]:
        """The ids of the special tokens, by their text."""
        return {each.content: id for id, each in self._tokenizer.get_added_tokens_decoder().items() if each.special}

    def marks(self, *, calls: bool, own: OwnMarks = NO_MARKS) -> dict[str, int]:
        """The ids of the reasoning markers (with `calls`, also tool-call markers) that a grammar must match by id."""
        if calls not in self._marks:
            harmony = CHANNEL in self._tags and MESSAGE in self._tags
            self._marks[calls] = {
                name: id for name, id in self._tags.items() if is_mark(name, harmony=harmony, calls=calls)
            }
        if own == NO_MARKS:
            return self._marks[calls]
        taught = {name: id for name, id in self._tags.items() if own.has(name, calls=calls) and id not in self.eos}
        return self._marks[calls] | taught

    @cached_property
    def _tags(self) -> dict[str, int]:
        """The ids of the added tokens that may be markers, by their text."""
        added = {token.content: id for id, token in self._tokenizer.get_added_tokens_decoder().items()}
        return {name: id for name, id in added.items() if name in self.special or name[:1] + name[-1:] == "<>"}

    def stream(self, prompt: Sequence[int], shown: Sequence[int] = ()) -> Detokenizer:
        """Create a detokenizer for the tokens after `prompt`. It omits all special tokens except those in `shown`."""
        return Detokenizer(self._decoding.showing(shown) if shown else self._decoding, prompt)

    def _tokenized(self, text: str, context: int | None, *, add_special_tokens: bool = True) -> list[int]:
        if context is not None and len(text) > context * self._longest_token:
            raise context_exceeded(
                f"{len(text)} characters", context, f" tokens, none longer than {self._longest_token} bytes"
            )
        try:
            if self._encoder is not None:
                ids = self._encoder.encode(_utf8(text), add_special_tokens=add_special_tokens)
            else:
                ids = self._tokenizer.encode(_utf8(text), add_special_tokens=add_special_tokens).ids
        except RequestError:
            raise
        except Exception as error:  # the library raises plain Exception, as for a character it has no token for
            reason = one_line(error)[:200]
            raise RequestError(f"the tokenizer of {self._name} refuses this prompt: {reason}") from error
        beyond = next((token for token in ids if token >= self.vocab), None)
        if beyond is not None:
            raise RequestError(
                f"the prompt holds {self._tokenizer.id_to_token(beyond)!r:.80}, token {beyond} of the tokenizer, "
                f"which {self._name} has no embedding for: its ids are 0..{self.vocab - 1}",
                field="prompt",
            )
        return ids

    @cached_property
    def _longest_token(self) -> int:
        """The length in bytes of the vocabulary's longest token, which gives a lower bound on a text's token count."""
        return max((len(token.encode()) for token in self._tokenizer.get_vocab(with_added_tokens=True)), default=1)

    def _checked(self, token: object) -> int:
        if isinstance(token, bool) or not isinstance(token, int):
            raise RequestError(f"{token!r:.80} is not a token id")
        if not 0 <= token < self.vocab:
            raise RequestError(f"token id {token} is unknown: this model's ids are 0..{self.vocab - 1}")
        return token


@lru_cache(maxsize=16)
def _modelfile_chat(source: str, image: str, now: Callable[[], datetime], *, stands_alone: bool) -> ModelfilePrompt:
    return ModelfilePrompt(ModelfileTemplate(source, image=image, now=now), stands_alone=stands_alone)


def _cleans(tokenizer: Tokenizer, settings: Mapping[str, Any]) -> bool:
    """Whether transformers would remove spaces before punctuation when decoding with this tokenizer.

    That needs `clean_up_tokenization_spaces` and, for a BPE tokenizer, a second setting that forces it.
    """
    bpe = type(tokenizer.model).__name__ == "BPE"
    insisted = settings.get("clean_up_tokenization_spaces_for_bpe_even_though_it_will_corrupt_output")
    return bool(settings.get("clean_up_tokenization_spaces") and (not bpe or insisted))


def _utf8(text: str) -> str:
    """Return `text` if it is encodable as UTF-8. A lone surrogate, which no tokenizer accepts, raises RequestError."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise RequestError(f"the prompt is not valid Unicode at character {error.start}", field="prompt") from error
    return text
