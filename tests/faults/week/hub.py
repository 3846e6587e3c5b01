"""The stand-in hub on a public host, with a repository for each model. It notes the layers that it sends."""

import threading
from http.server import ThreadingHTTPServer

from tests.engine.weights.gguf import hub
from tests.faults.week.model import LAYERS
from tests.faults.week.sockets import socket_in

PORT = 8000


def repository_of(model):
    return f"{hub.CHECKPOINT}-{model.name}-GGUF"


class _Handler(hub.Handler):
    def do_GET(self):
        named = [model for model in self.server.repositories if repository_of(model) in self.path]
        if not named:
            return self.send_error(404)
        self.model, self.hub = named[0], self.server.repositories[named[0]]
        return super().do_GET()

    def answer(self, status, content, headers):
        if self.command == "GET" and not headers.get("Content-Range", "").startswith("bytes 0-"):  # not for the header
            marked = (layer for layer in range(LAYERS) if self.model.mark(layer) in content)
            self.server.sent += [(self.client_address[0], (self.model, layer)) for layer in marked]
        super().answer(status, content, headers)


class Hub(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, host, directory, models):
        super().__init__((host.ip, PORT), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = socket_in(host)
        self.socket.bind(self.server_address)
        self.server_activate()
        self.url = f"http://{host.ip}:{PORT}"
        self.sent = []
        """The receiver's IP address, and the model and number of the layer."""
        self.repositories = {}
        for number, model in enumerate(models, start=1):
            (files := directory / model.name).mkdir(parents=True)
            model.write(files / f"{model.name}-F32.gguf")
            commit = f"{number:040x}"
            self.repositories[model] = hub.Hub(files, commits={commit: files}, history=[commit])
        self._thread = threading.Thread(target=self.serve_forever)
        self._thread.start()

    def handle_error(self, *_):
        """A machine may be killed amid a download."""

    def close(self):
        self.shutdown()
        self._thread.join()
        self.server_close()
