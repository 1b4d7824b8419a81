"""A proxy that silently drops connections, as firewalls and load balancers do."""

import socket
import threading


class ForgetfulProxy:
    """Stands between a client and a node.

    Arguments:
        address: the node's, as ``host:port``.

    Attributes:
        address: its own.
        links: pairs of sockets, one for each connection that was made.
    """

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._target = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.links: list[tuple[socket.socket, socket.socket]] = []
        self._forgotten: set[int] = set()
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def forget(self) -> int:
        """Forget all connections of this moment. Their number."""
        self._forgotten.update(range(len(self.links)))
        return len(self.links)

    def close(self) -> None:
        """End all threads and sockets."""
        # Closing a listener does not wake the thread that accepts on it.
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        for link in self.links:
            for end in link:
                _shut(end)
        for thread in self._threads[1:]:
            thread.join()
        for link in self.links:
            for end in link:
                end.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            link = client, socket.create_connection(self._target)
            number = len(self.links)
            self.links.append(link)
            for source, target in (link, link[::-1]):
                thread = threading.Thread(target=self._pump, args=(number, source, target))
                self._threads.append(thread)
                thread.start()

    def _pump(self, number: int, source: socket.socket, target: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                if number not in self._forgotten:
                    target.sendall(data)
        except OSError:
            pass
        if number not in self._forgotten:
            _shut(target)


def _shut(end: socket.socket) -> None:
    try:
        end.shutdown(socket.SHUT_RDWR)
    except OSError:
        pass
