"""Sends PERSISTENT RESERVE OUT to qemu-pr-helper as QEMU does, and prints the SCSI status.

Arguments: the disk, the service action, the key, and the service action's key. The reservation type is 5.
"""

import os
import socket
import struct
import sys

CHECK_CONDITION, UNIT_ATTENTION = 2, 6

disk = os.open(sys.argv[1], os.O_RDWR)
action, key, action_key = map(int, sys.argv[2:])
helper = socket.socket(socket.AF_UNIX)
helper.connect("/run/qemu-pr-helper.sock")
# Both sides name their features, of which there are none.
helper.recv(4, socket.MSG_WAITALL)
helper.sendall(bytes(4))
parameters = struct.pack(">QQ8x", key, action_key)
while True:
    socket.send_fds(helper, [struct.pack(">BBB2xI7x", 0x5F, action, 5, len(parameters))], [disk])
    helper.sendall(parameters)
    status, sense = struct.unpack(">I4x96s", helper.recv(104, socket.MSG_WAITALL))
    if (status, sense[2] & 0xF) != (CHECK_CONDITION, UNIT_ATTENTION):
        break
print(status)
