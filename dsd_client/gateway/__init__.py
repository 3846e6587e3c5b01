"""The HTTP gateway. Each API is a folder that translates to one request type and from one event stream.

    request body --API--> InferenceRequest --preprocessor.py--> GenerationRequest --generation.py--> CompletionEvent
    CompletionEvent --the API's writer--> a JSON body, or server-sent events
"""
