"""A DNS server for `check-packages.sh`. It resolves *.covey.test to 127.0.0.1, and returns NXDOMAIN otherwise."""

import socket

server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.53", 53))

while True:
    query, client = server.recvfrom(512)

    # A query has a 12-byte header, followed by a zero-terminated name, a type and a class (RFC 1035, section 4.1).
    question = query[12 : query.index(0, 12) + 5]
    exists = question[:-4].endswith(b"\x05covey\x04test\0")
    has_answer = exists and question[-4:-2] == b"\0\1"

    header = query[:2] + bytes([0x81, 0x80 if exists else 0x83, 0, 1, 0, has_answer, 0, 0, 0, 0])
    answer = b"\xc0\x0c\0\1\0\1\0\0\0\x3c\0\4" + socket.inet_aton("127.0.0.1")
    server.sendto(header + question + (answer if has_answer else b""), client)
