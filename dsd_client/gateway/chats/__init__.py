"""The web page's chats: the gateway stores them and runs their answers, and the browser's tabs only watch."""
