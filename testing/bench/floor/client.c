/* An iSCSI client with one send and one recv for each batch. It keeps DEPTH writes of BYTES under way, at random multiples of
 * STRIDE_BYTES below SPAN_BYTES, and prints how many end in a second. It sends as much immediate data as the target allows.
 *
 * usage: client HOST PORT TARGET LUN DEPTH BYTES SPAN_BYTES WARM_UP_SECONDS SECONDS STRIDE_BYTES */
#include "common.h"

enum { CHECK_CONDITION = 2, UNIT_ATTENTION = 6 };

/* The data of a write is whatever lies in `output`. */
static uint8_t input[1 << 20], output[16 << 20];
static size_t received, queued;
static int target, lun;
static uint32_t write_bytes, stride_bytes, places, command_sn = 1, status_sn;
/* What the login has agreed. */
static uint32_t segment_bytes = 8192, first_burst_bytes = LONGEST;

static uint32_t least(uint32_t one, uint32_t other) {
    return one < other ? one : other;
}

static void send_queued(void) {
    send_all(target, output, queued);
    queued = 0;
}

static void receive(void) {
    ssize_t count = recv(target, input + received, sizeof input - received, 0);
    must(count > 0, "recv");
    received += count;
}

static bool has_pdu_at(size_t at) {
    return received - at >= HEADER && received - at >= HEADER + data_bytes(input + at);
}

static uint8_t *queue_pdu(uint8_t opcode, uint8_t flags, uint32_t length) {
    if (queued + HEADER + LONGEST > sizeof output)
        send_queued();
    uint8_t *header = memset(output + queued, 0, HEADER);
    header[0] = opcode;
    header[1] = flags;
    put32(header + 4, length);
    header[9] = lun;
    put32(header + 28, status_sn);
    queued += HEADER + data_bytes(header);
    return header;
}

static void log_in(const char *name) {
    char keys[1024] = {0};
    int length = snprintf(keys, sizeof keys,
                          "InitiatorName=iqn.2026-11.dev.ringfence:floor TargetName=%.223s SessionType=Normal "
                          "HeaderDigest=None DataDigest=None InitialR2T=No ImmediateData=Yes "
                          "MaxBurstLength=1048576 FirstBurstLength=262144 ",
                          name);
    uint8_t *header = queue_pdu(0x40 | LOGIN, 0x87, length);
    header[8] = 0x80;
    put32(header + 10, getpid());
    put32(header + 24, command_sn);
    for (uint32_t i = 0; i < data_bytes(header); i++)
        header[HEADER + i] = keys[i] == ' ' ? 0 : keys[i];
    send_queued();
    while (!has_pdu_at(0))
        receive();
    must(input[0] == LOGIN_RESPONSE && input[1] == 0x87 && input[36] == 0, "login");
    status_sn = get32(input + 24) + 1;
    for (char *key = (char *)input + HEADER; *key; key += strlen(key) + 1) {
        sscanf(key, "MaxRecvDataSegmentLength=%u", &segment_bytes);
        sscanf(key, "FirstBurstLength=%u", &first_burst_bytes);
    }
    received = 0;
}

static void queue_write(void) {
    uint32_t sectors = write_bytes / SECTOR;
    uint8_t *header = queue_pdu(COMMAND, 0xa1, least(write_bytes, least(first_burst_bytes, segment_bytes)));
    put32(header + 16, command_sn);
    put32(header + 20, write_bytes);
    put32(header + 24, command_sn++);
    header[32] = WRITE_10;
    put32(header + 34, random() % places * (stride_bytes / SECTOR));
    put32(header + 38, sectors << 8);
}

static void answer_r2t(const uint8_t *r2t) {
    for (uint32_t at = get32(r2t + 40), end = at + get32(r2t + 44), number = 0; at < end; number++) {
        uint32_t length = least(end - at, segment_bytes);
        uint8_t *header = queue_pdu(DATA_OUT, at + length == end ? 0x80 : 0, length);
        memcpy(header + 16, r2t + 16, 8);
        put32(header + 36, number);
        put32(header + 40, at);
        at += length;
    }
}

/* Writes for so long, and waits for the last answer. Returns the rate. */
static double run(int depth, double seconds) {
    double begun = now_s(), succeeded = 0;
    int open = 0;
    for (;;) {
        for (bool goes_on = !succeeded || now_s() - begun < seconds; goes_on && open < depth; open++)
            queue_write();
        if (!open)
            break;
        send_queued();
        receive();
        size_t at = 0;
        for (; has_pdu_at(at); at += HEADER + data_bytes(input + at)) {
            const uint8_t *pdu = input + at;
            if (pdu[0] == R2T) {
                answer_r2t(pdu);
            } else if (pdu[0] != NOP_IN) {
                bool is_attention = pdu[3] == CHECK_CONDITION && (pdu[HEADER + 4] & 0xf) == UNIT_ATTENTION;
                must(pdu[0] == RESPONSE && (pdu[3] == 0 || is_attention), "a write");
                status_sn = get32(pdu + 24) + 1;
                succeeded += !is_attention;
                open--;
            }
        }
        received -= at;
        memmove(input, input + at, received);
    }
    return succeeded / (now_s() - begun);
}

int main(int count, char **arguments) {
    must(count == 11, "reading the arguments");
    target = connect_to(arguments[1], atoi(arguments[2]));
    lun = atoi(arguments[4]);
    int depth = atoi(arguments[5]);
    write_bytes = atoi(arguments[6]);
    must(write_bytes >= SECTOR && write_bytes <= LONGEST, "reading BYTES");
    stride_bytes = atoi(arguments[10]);
    must(stride_bytes >= write_bytes, "reading STRIDE_BYTES");
    places = atoll(arguments[7]) / stride_bytes;
    memset(output, 0x5a, sizeof output);
    log_in(arguments[3]);
    run(depth, atof(arguments[8]));
    printf("%.1f\n", run(depth, atof(arguments[9])));
}
