"""The web page's chats: the gateway stores them and runs their answers, and the browser's tabs only watch.

Start at `person_chats.py`, which orders the changes of all tabs of one person. `running_answer.py` generates and saves an
answer, `watching.py` says what a tab sees, and `people.py` tells whose chats a request is about. The store itself is
`dsd_client/chat_store/`.
"""
