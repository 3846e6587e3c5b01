"""The HTTP gateway. Each API is a folder that translates to one request type and from one event stream.

    request body --API--> InferenceRequest --preprocessor.py--> GenerationRequest --generation.py--> CompletionEvent
    CompletionEvent --the API's writer--> a JSON body, or server-sent events

Start at `app.py`, and then read `gateway.py`. A part imports only the parts on the lines below its own:

    pairing.py                               the second port, for paired devices
    server.py                                runs the HTTP server, and shuts it down
    app.py                                   mounts all routes
    web/                                     serves the page in `static/`, and the status page
    chats/                                   stores the page's chats, and runs their answers
    openai_responses/, ollama/, llama_cpp/   APIs that reuse fields of those below
    openai/, anthropic/, embeddings/         APIs
    http/, monitoring/                       middleware and streamed responses; readiness and the swarm's status
    gateway.py                               runs the requests of all APIs
    engine/                                  admission control, preprocessing, generation and metrics
    models/                                  the served models: their names, loading and switches
    config.py                                the settings
    controls/                                the owner's controls of this machine
    auth/, protocol/                         keys and callers; the internal request, events and errors
"""
