"""What all routes share over HTTP: middleware, authentication, request bodies and streamed responses."""
