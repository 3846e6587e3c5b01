// Compiles each shader of llama.cpp's Vulkan backend when it is first used. The tests need about one in twenty.
//
// In place of SPIR-V, the backend holds the path of a file with glslc's arguments. See vulkan_build.py.
#include <cstdlib>
#include <fstream>
#include <sstream>
#include <stdexcept>
#include <string>

static std::string compiled_shader(const void * data, size_t size) {
    const std::string path(static_cast<const char *>(data), size);
    if (!std::ifstream(path + ".bin")) {
        const std::string name = "'" + path + "'";
        // Several processes may compile one shader at once, so each renames a file of its own.
        const std::string compile = "xargs -0 '" GLSLC "' < " + name + ".args > " + name + ".$$";
        if (std::system((compile + " && mv " + name + ".$$ " + name + ".bin").c_str())) {
            throw std::runtime_error("glslc cannot compile " + path);
        }
    }
    std::ostringstream spirv;
    spirv << std::ifstream(path + ".bin", std::ios::binary).rdbuf();
    return spirv.str();
}
