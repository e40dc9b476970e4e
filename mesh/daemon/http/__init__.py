"""The peer's HTTP port: the APIs of OpenAI, Anthropic and Ollama for every job of the mesh, health and metrics.

`server` accepts a connection, `app` routes the request, and `middleware` authenticates it. The handlers are in
`openai`, `anthropic` and `ollama`, and share `endpoints`. `choice` turns generated text into an answer, and `writer`
sends it.
"""
