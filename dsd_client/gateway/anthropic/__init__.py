"""Anthropic's Messages API, translated to and from the gateway's request and events."""
