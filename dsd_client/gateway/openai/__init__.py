"""OpenAI's Chat Completions and Completions APIs, translated to and from the gateway's request and events."""
