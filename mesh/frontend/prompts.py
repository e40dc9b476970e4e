"""Prepares a request for a job's owner: renders the chat template, tokenises, and builds the sampling parameters."""

from __future__ import annotations

import json
from bisect import bisect_left
from dataclasses import replace

from mesh.errors import CONTEXT_EXCEEDED, RequestError
from mesh.frontend.calls import TokenisedPrompt
from mesh.frontend.images import ChatImages, marked
from mesh.models.pooling import PoolingSettings
from mesh.models.text import markup
from mesh.models.text.chat_prompt import ChatOptions, ChatPrompt, open_reasoning
from mesh.models.text.tokenizer import Prompt, Text
from mesh.protocol.content import image_files
from mesh.protocol.pooling import MAX_INPUTS
from mesh.protocol.prefixes import prefix_hashes
from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2

#: A tag that opens a model's reasoning is looked for in this many tokens at the end of a prompt.
_MARK_TOKENS = 16
#: A chat that loses turns leaves its answer up to this part of the context. ollama would shift the context instead.
_ANSWER_SHARE = 1 / 8
#: The most log probabilities for one prompt, including those of the top tokens: 4 MB on their way to the owner.
MAX_PROMPT_LOGPROBS = 1 << 18


def prompt_of(message: mesh_pb2.GenerateRequest) -> Prompt:
    """Extract a GenerateRequest's prompt (text, chat or token ids) for `Text.encode`. Raises RequestError if it has
    none.
    """
    match message.WhichOneof("prompt"):
        case "text":
            return str(message.text)
        case "chat":
            return _messages(message)
        case "tokens":
            return list(message.tokens.ids)
    raise RequestError(
        "the prompt is empty: give a text, a list of chat messages or a list of token ids", field="prompt"
    )


def prepare(text: Text, message: mesh_pb2.GenerateRequest, context: int | None) -> TokenisedPrompt:
    """Tokenise a generation request's prompt and parse its sampling options.

    The prompt must have fewer than `context` tokens. A chat that `drops_turns` is cut to that as in ollama: its oldest
    messages are left out, but no system message, and not the last one. Raises RequestError.
    """
    try:
        return _prepare(text, message, context)
    except RequestError as error:
        if error.reason != CONTEXT_EXCEEDED or not message.chat.drops_turns or context is None:
            raise
    room = context - min(message.max_tokens - 1, int(context * _ANSWER_SHARE))

    def fits(first: int) -> bool:
        try:
            return bool(_prepare(text, _from_message(message, first), room))
        except RequestError as error:
            if error.reason != CONTEXT_EXCEEDED:
                raise
            return False

    first = bisect_left(range(len(message.chat.messages) - 1), True, key=fits)
    return _prepare(text, _from_message(message, first), context)


def _from_message(message: mesh_pb2.GenerateRequest, first: int) -> mesh_pb2.GenerateRequest:
    """A copy of a chat's request with the messages from index `first` on, and the texts of earlier system messages."""
    shorter = mesh_pb2.GenerateRequest()
    shorter.CopyFrom(message)
    del shorter.chat.messages[:]
    for each in message.chat.messages[:first]:
        if each.role == "system":
            shorter.chat.messages.add(role=each.role, content=each.content)
    shorter.chat.messages.extend(message.chat.messages[first:])
    shorter.sampling = replace(SamplingParams.unpack(message.sampling), images=int(bool(image_files(shorter)))).pack()
    return shorter


def _prepare(text: Text, message: mesh_pb2.GenerateRequest, context: int | None) -> TokenisedPrompt:
    options, params = message.text_options, SamplingParams.unpack(message.sampling)
    _check(params)
    if params.pooling:
        raise RequestError("pooling is an option of requests for embeddings", field="pooling")
    if text.pooling.encoder and context is not None:
        gives = (
            "scores: use /v1/rerank or job.rerank"
            if text.pooling.pooling == "score"
            else "embeddings: use /v1/embeddings or job.embed"
        )
        raise RequestError(f"this model generates no text, it gives {gives}", field="model")
    for token in options.stop_token_ids:
        if token >= text.vocab:
            raise RequestError(f"stop_token_ids: this model's ids are 0..{text.vocab - 1}", field="stop_token_ids")
    params = replace(params, **{name: text.defaults[name] for name in options.model_defaults if name in text.defaults})
    shown = {
        token
        for name, token in text.special.items()
        if options.keep_special_tokens or any(name in stop for stop in message.stop)
    }
    reasoning, retag, images = None, False, ChatImages(text, message, context)
    if params.images and not images:
        raise RequestError("the prompt's images were lost on the way: upgrade the peer that it was sent to")
    if message.HasField("chat"):
        tokens, rendered = _chat(text, message, images, context)
        continued = message.chat.messages[-1].content if options.continue_final_message else ""
        if message.HasField("text_options") or not message.chat.begin:
            reasoning = open_reasoning(rendered, continued)
        if message.HasField("text_options") or (params.constrained and reasoning is not None):
            params = _with_markup(params, text, message, rendered, reasoning)
        if message.HasField("text_options"):
            shown |= set(text.marks(calls=bool(message.chat.tools_json)).values())
        elif retag := bool(hidden := text.marks(calls=False).keys() & text.special.keys()):
            shown |= {text.special[mark] for mark in hidden}
    else:
        special = options.add_special_tokens or not options.HasField("add_special_tokens")
        tokens = text.encode(prompt_of(message), context=context, add_special_tokens=special)
    if (scored := len(tokens) * (1 + params.prompt_logprobs)) > MAX_PROMPT_LOGPROBS:
        raise RequestError(
            f"prompt_logprobs would give {scored} numbers: the most is {MAX_PROMPT_LOGPROBS}; ask for fewer, or of "
            "a shorter prompt"
        )
    end = "" if reasoning is None else reasoning.end
    return {
        "tokens": tokens,
        "sampling": params.pack(),
        "shown": sorted(shown),
        "reasoning_end": end,
        "retag": retag,
        "images": images.placed,
        "prefixes": prefix_hashes(tokens),
    }


def prepare_inputs(text: Text, message: mesh_pb2.GenerateRequest, context: int) -> list[TokenisedPrompt]:
    """Tokenise each input of an embedding or rerank request, to at most `context` tokens. Raises RequestError."""
    inputs, model = message.inputs, text.pooling
    if not 1 <= len(inputs.items) <= MAX_INPUTS:
        raise RequestError(f"give 1 to {MAX_INPUTS} inputs, not {len(inputs.items)}", field="prompt")
    query = inputs.query if inputs.HasField("query") else None
    sampling = _pooling_params(SamplingParams.unpack(message.sampling), model, ranks=query is not None).pack()
    limit = min(context, model.max_tokens or context)
    truncate = inputs.truncate if inputs.HasField("truncate") else limit == model.max_tokens
    found: list[TokenisedPrompt] = []
    for index, item in enumerate(inputs.items):
        try:
            if query is not None and item.token_ids:
                raise RequestError("a document is a text", field="prompt")
            tokens = text.encode_input(item.text or item.token_ids or "", query, limit, truncate=truncate)
        except RequestError as error:
            raise RequestError(f"input {index}: {error}", field="prompt", reason=error.reason) from None
        found.append({"tokens": tokens, "sampling": sampling, "shown": [], "reasoning_end": "", "retag": False})
    return found


def _pooling_params(given: SamplingParams, model: PoolingSettings, *, ranks: bool) -> SamplingParams:
    """Return the pooling options, with "auto" replaced by the model's own pooling method.

    Raises RequestError if the model cannot pool as requested.
    """
    if ranks and model.pooling != "score":
        raise RequestError("this model is no reranker: serve a cross-encoder, or compare embeddings", field="model")
    if ranks and model.unsupported:
        raise RequestError(f"this model's scores are not supported: {model.unsupported}", field="model")
    if ranks:
        return SamplingParams(pooling="score", normalize=int(model.sigmoid))
    if model.pooling == "score":
        raise RequestError("this model is a reranker, and gives no embeddings: use /v1/rerank", field="model")
    if given.pooling == "score":
        raise RequestError("pooling must be auto, last, mean or cls for embeddings", field="pooling")
    own = given.pooling in ("", "auto")
    if own and model.unsupported:
        raise RequestError(f"this model's own embeddings are not supported: {model.unsupported}", field="model")
    pooling = model.pooling if own else given.pooling
    if model.fixed and pooling != model.pooling:
        raise RequestError(f"this model has layers after its pooling, which must be {model.pooling}", field="pooling")
    return SamplingParams(pooling=pooling, normalize=given.normalize, dimensions=given.dimensions or model.dimensions)


def _messages(message: mesh_pb2.GenerateRequest) -> list[dict[str, object]]:
    return [
        {"role": item.role, "content": marked(item), **json.loads(item.more_json or "{}")}
        for item in message.chat.messages
    ]


def _chat(
    text: Text, message: mesh_pb2.GenerateRequest, images: ChatImages, context: int | None
) -> tuple[list[int], str]:
    """The tokens of a chat's prompt, and the end of its text."""
    messages, tools, options = _messages(message), json.loads(message.chat.tools_json or "[]"), message.text_options
    if not messages:
        raise RequestError("the prompt is empty: the chat has no messages", field="prompt")
    if not message.HasField("text_options") and not message.chat.go_template:
        tokens = images.encode(text.render(messages, tools) + message.chat.begin, context, add_special_tokens=False)
        return tokens, text.decode(tokens[-_MARK_TOKENS:])
    settings = ChatOptions(
        variables=json.loads(options.template_json or "{}"),
        reasoning_effort=options.reasoning_effort,
        continue_final_message=options.continue_final_message,
        add_generation_prompt=not options.no_generation_prompt,
    )
    chat, lacks_bos = _chat_prompt(text, message, with_tools=bool(tools))
    rendered = chat.render(messages, tools, settings) + ("" if message.HasField("text_options") else message.chat.begin)
    special = options.add_special_tokens if options.HasField("add_special_tokens") else lacks_bos
    return images.encode(rendered, context, add_special_tokens=special), rendered


def _chat_prompt(text: Text, message: mesh_pb2.GenerateRequest, *, with_tools: bool) -> tuple[ChatPrompt, bool]:
    """What renders a request's chat, and whether the tokenizer has to add BOS to its text."""
    options = message.text_options
    has_settings = options.template_json or options.reasoning_effort or options.no_generation_prompt
    is_plain = not (with_tools or has_settings or image_files(message))
    if (chat := text.modelfile_chat(message.chat.go_template, is_plain=is_plain)) is not None:
        return chat, True
    return text.chat(with_tools=with_tools), text.has_plain_chats


def _with_markup(
    params: SamplingParams,
    text: Text,
    message: mesh_pb2.GenerateRequest,
    rendered: str,
    begun: markup.ReasoningMarks | None,
) -> SamplingParams:
    """Rebuild the sampling grammar around the model's own markup: its reasoning block, and its tool call syntax."""
    options = message.text_options
    functions = [tool["function"] for tool in json.loads(message.chat.tools_json or "[]")]
    chat, _ = _chat_prompt(text, message, with_tools=bool(functions))
    answering = options.continue_final_message or chat.answers(rendered)
    harmony, marks = chat.harmony and not answering, begun
    if marks is None and chat.reasoning and not answering:
        marks = chat.reasoning
    free = not params.constrained
    if free and not any(function.get("strict") for function in functions):
        return params
    # A helper without such requests does not load llguidance.
    from mesh.models.text.answer_grammar import ANY_TEXT, AnswerGrammar

    grammar = AnswerGrammar(text.marks(calls=True))
    if options.HasField("required_tool"):
        start, functions = "", [each for each in functions if options.required_tool in ("", each["name"])]
    elif options.answer_schema:
        start = grammar.json(json.loads(options.answer_schema))
    elif free:  # the model may never call the tool, so a rule that cannot be enforced is no reason to refuse
        start, functions = ANY_TEXT, [{**each, "strict": False} for each in functions]
    elif marks or harmony or chat.frame:
        start, functions = grammar.constraint(params), []
    else:
        return params
    if harmony:
        start = grammar.harmony(start, functions)
    else:
        parallel, unframed = not options.single_call and not options.required_tool, chat.frame is None
        calls = ""
        if functions:
            habits, after_text = markup.habits_beside(chat.syntaxes), free and unframed
            calls = grammar.calls(chat.syntaxes, functions, parallel=parallel, after_text=after_text, habits=habits)
        if chat.frame is not None:
            start = grammar.framed(start, calls, chat.frame, free=free)
        else:
            start = " | ".join(filter(None, (start, calls)))
        if marks is not None:
            start = grammar.after_reasoning(start, marks, begun=begun is not None)
    source = SamplingParams.parse({"grammar": grammar.source(start)}).grammar
    params = replace(params, json_schema="", regex="", grammar=source)
    _check(params)
    return params


def _check(params: SamplingParams) -> None:
    """Raise RequestError for a grammar that no worker could use."""
    if params.constrained:
        from mesh.models.text.grammar import check

        check(params)
