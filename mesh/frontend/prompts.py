"""Prepares a request for a ring's server: renders the chat template, tokenises, and builds the sampling parameters."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial

from mesh.errors import RequestError
from mesh.frontend.calls import TokenisedPrompt
from mesh.frontend.images import ChatImages
from mesh.frontend.long_chats import fitted
from mesh.frontend.prompt_rules import WrittenPrompt, write_chat, write_text
from mesh.models.pooling import PoolingSettings
from mesh.models.text import markup
from mesh.models.text.tokenizer import Text
from mesh.protocol.pooling import MAX_INPUTS
from mesh.protocol.prefixes import prefix_hashes
from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2

#: ollama's least `num_ctx`. It leaves an input some text beside its special tokens.
_LEAST_NUM_CTX = 4
#: The most log probabilities for one prompt, including those of the top tokens: 4 MB on their way to the server.
MAX_PROMPT_LOGPROBS = 1 << 18


def prepare(text: Text, message: mesh_pb2.GenerateRequest, context: int | None) -> TokenisedPrompt:
    """Tokenise a generation request's prompt and parse its sampling options.

    The prompt must have fewer than `context` tokens. A chat that `drops_turns` is shortened to fit. Raises
    RequestError.
    """
    if message.chat.drops_turns and context is not None:
        return fitted(message, context, partial(_prepare, text))
    return _prepare(text, message, context)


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
    own = markup.NO_MARKS
    if message.HasField("chat"):
        written = write_chat(text, message)
        tokens = images.encode(written.text, context, add_special_tokens=written.add_special_tokens)
        reasoning = written.reasoning
        own = own if written.chat is None else written.chat.own_marks
        if message.HasField("text_options") or (params.constrained and reasoning is not None):
            params = _with_markup(params, text, message, written)
        if message.HasField("text_options"):
            shown |= set(text.marks(calls=bool(message.chat.tools_json), own=own).values())
        else:
            hidden = text.marks(calls=False, own=own).keys() & text.special.keys()
            shown |= {text.special[mark] for mark in hidden}
            retag = bool(hidden or own.reasoning)
    elif message.HasField("text"):
        written = write_text(text, message)
        tokens = text.encode(written.text, context=context, add_special_tokens=written.add_special_tokens)
    else:
        tokens = text.encode(list(message.tokens.ids), context=context)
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
        "own_marks": own.written(),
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
    if truncate and message.context:  # as in ollama, so that a vector does not depend on the free memory
        limit = min(limit, max(message.context, _LEAST_NUM_CTX))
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


def _with_markup(
    params: SamplingParams, text: Text, message: mesh_pb2.GenerateRequest, written: WrittenPrompt
) -> SamplingParams:
    """Rebuild the sampling grammar around the model's own markup: its reasoning block, and its tool call syntax."""
    options = message.text_options
    functions = [tool["function"] for tool in json.loads(message.chat.tools_json or "[]")]
    chat = written.chat or text.chat(with_tools=bool(functions))
    begun = written.reasoning
    answering = written.continues or chat.answers(written.text)
    harmony, marks = chat.harmony and not answering, begun
    if marks is None and chat.reasoning and not answering:
        marks = chat.reasoning
    free = not params.constrained
    if free and not any(function.get("strict") for function in functions):
        return params
    # A helper without such requests does not load llguidance.
    from mesh.models.text.answer_grammar import ANY_TEXT, AnswerGrammar

    grammar = AnswerGrammar(text.marks(calls=True, own=chat.own_marks))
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
