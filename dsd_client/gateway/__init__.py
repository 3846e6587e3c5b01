"""The HTTP gateway. Each API is a folder that translates to one request type and from one event stream.

    request body --API--> InferenceRequest --preprocessor.py--> GenerationRequest --generation.py--> CompletionEvent
    CompletionEvent --the API's writer--> a JSON body, or server-sent events

Start at `app.py`, which mounts all routes, and then read `gateway.py`, which runs their requests. The APIs are `openai/`,
`openai_responses/`, `anthropic/`, `ollama/`, `llama_cpp/` and `embeddings/`. `protocol/` defines the internal request, and
`engine/` runs it. `web/` serves the page in `static/`, and `chats/` runs that page's answers.
"""
