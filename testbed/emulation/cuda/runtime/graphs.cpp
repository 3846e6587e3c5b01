// CUDA graphs. A graph keeps its kernels' arguments by value, so a replay ignores whatever has changed since the capture.
#include <algorithm>

#include "runtime.h"

using namespace emu;

struct emu::Graph { std::shared_ptr<Works> works; };

// ggml-cuda drops a graph that has been unused for ten seconds. Its clock stands still, so no count depends on the host's speed.
extern "C" int64_t ggml_time_us() { return 0; }

int cudaStreamBeginCapture(Stream *stream, int) {
    LOCKED;
    if (stream->capture) return refuse(cudaErrorStreamCaptureUnsupported);
    log_event("capture");
    stream->capture = std::make_shared<Works>();
    return cudaSuccess;
}

int cudaStreamEndCapture(Stream *origin, Graph **graph) {
    LOCKED;
    if (!origin->capture) return refuse(cudaErrorStreamCaptureUnsupported);
    *graph = new Graph{origin->capture};
    for (Stream *stream : streams)
        if (stream->capture == (*graph)->works) stream->capture = nullptr;
    return cudaSuccess;
}

int cudaGraphDestroy(Graph *graph) {
    delete graph;
    return cudaSuccess;
}

int cudaGraphInstantiate(Graph **instance, Graph *graph, void *, void *, size_t) {
    *instance = new Graph(*graph);
    return cudaSuccess;
}

// Only a graph of the same topology can be updated. ggml expects this failure, so it is not logged.
int cudaGraphExecUpdate(Graph *instance, Graph *graph, int *) {
    const Works &old = *instance->works, &now = *graph->works;
    const auto is_alike = [](const Work &one, const Work &other) { return one.kind == other.kind; };
    if (!std::equal(old.begin(), old.end(), now.begin(), now.end(), is_alike)) return cudaErrorGraphExecUpdateFailure;
    *instance = *graph;
    return cudaSuccess;
}

int cudaGraphExecDestroy(Graph *instance) { return cudaGraphDestroy(instance); }

int cudaGraphLaunch(Graph *instance, Stream *stream) {
    LOCKED;
    const std::shared_ptr<Works> works = instance->works;
    log_event("graph %td", std::count_if(works->begin(), works->end(), [](const Work &work) { return work.kind == Kind::KERNEL; }));
    return submit(stream, {Kind::GRAPH, [works] {
        for (const Work &work : *works) work.run();
    }});
}
