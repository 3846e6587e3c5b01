"""The internal request, events and errors, and the translations to and from them that several APIs share."""
