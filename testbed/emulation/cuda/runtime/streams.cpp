// Streams and events. A stream runs only when someone waits for it, so a missing wait gives stale results.
#include "runtime.h"

using namespace emu;

struct emu::Event { Stream *stream; uint64_t position; std::shared_ptr<Works> capture; };

Stream *emu::resolve(Stream *stream) {
    thread_local Stream *own[MAX_CARDS];
    if (!stream) fail("ggml was not expected to use the default stream");
    if (stream != cudaStreamPerThread) return stream;
    if (!own[current_card]) cudaStreamCreateWithFlags(&own[current_card], 0);
    return own[current_card];
}

int emu::submit(Stream *stream, Work work) {
    if (stream->capture) {
        stream->capture->push_back(std::move(work));
    } else {
        stream->queue.push_back(std::move(work));
        stream->submitted++;
    }
    return cudaSuccess;
}

// Submits work that may touch the memory of `card`.
int emu::submit(Stream *stream, Kind kind, const char *name, int card, std::function<void()> run) {
    const auto run_on_card = [=, run = std::move(run)] {
        running = name;
        allow_access(card);
        run();
        allow_access(HOST);
        running = "the host";
    };
    return submit(stream, {kind, run_on_card});
}

// Runs a stream until it has finished `position` pieces of work.
void emu::drain(Stream *stream, uint64_t position) {
    while (stream->finished < position && !stream->queue.empty()) {
        const Work work = std::move(stream->queue.front());
        stream->queue.pop_front();
        work.run();
        stream->finished++;
    }
}

void emu::drain_card(int card) {
    for (Stream *stream : streams)
        if (card == ANY_CARD || stream->card == card) drain(stream);
}

int cudaDeviceSynchronize() {
    LOCKED;
    log_event("wait");
    drain_card(current_card);
    return cudaSuccess;
}

int cudaStreamCreateWithFlags(Stream **stream, unsigned) {
    LOCKED;
    need_context();
    streams.insert(*stream = new Stream{current_card});
    return cudaSuccess;
}

// It is not deleted, since events may still point to it.
int cudaStreamDestroy(Stream *stream) {
    LOCKED;
    drain(stream);
    streams.erase(stream);
    return cudaSuccess;
}

int cudaStreamSynchronize(Stream *stream) {
    LOCKED;
    stream = resolve(stream);
    if (stream->capture) return refuse(cudaErrorStreamCaptureUnsupported);
    if (!stream->queue.empty()) log_event("wait");
    drain(stream);
    return cudaSuccess;
}

int cudaStreamWaitEvent(Stream *stream, Event *event, unsigned) {
    LOCKED;
    stream = resolve(stream);
    if (event->capture) {
        stream->capture = event->capture;  // The stream joins the capture, which keeps the order of the calls.
        return cudaSuccess;
    }
    if (!event->stream) return cudaSuccess;
    if (stream->capture) return refuse(cudaErrorStreamCaptureUnsupported);
    return submit(stream, {Kind::WAIT, [recorded = *event] { drain(recorded.stream, recorded.position); }});
}

int cudaEventCreateWithFlags(Event **event, unsigned) {
    *event = new Event{};
    return cudaSuccess;
}

int cudaEventDestroy(Event *event) {
    delete event;
    return cudaSuccess;
}

int cudaEventRecord(Event *event, Stream *stream) {
    LOCKED;
    stream = resolve(stream);
    *event = {stream, stream->submitted, stream->capture};
    return cudaSuccess;
}

int cudaEventSynchronize(Event *event) {
    LOCKED;
    if (event->capture) return refuse(cudaErrorStreamCaptureUnsupported);
    log_event("wait");
    if (event->stream) drain(event->stream, event->position);
    return cudaSuccess;
}
