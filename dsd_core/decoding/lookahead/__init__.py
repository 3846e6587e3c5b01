"""Speculation policies, which decide when to draft and which drafts to send."""
