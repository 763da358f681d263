// A round of gossip in which each replica draws its own sources.
#include "client/examples/unfair_gossip.h"

#include <algorithm>

namespace letter {

void MixUnfairly(const std::vector<std::span<float>>& models, size_t segments,
                 std::mt19937_64& generator) {
  const size_t replicas = models.size();
  const size_t parameters = models.front().size();
  std::vector<float> published;  // of one segment, replica after replica
  for (size_t segment = 0; segment < segments; ++segment) {
    const size_t first = parameters * segment / segments;
    const size_t count = parameters * (segment + 1) / segments - first;
    published.resize(replicas * count);
    for (size_t k = 0; k < replicas; ++k) {
      std::copy_n(models[k].data() + first, count, published.data() + k * count);
    }
    for (size_t k = 0; k < replicas; ++k) {
      const size_t source = (k + 1 + generator() % (replicas - 1)) % replicas;
      const std::span<float> own = models[k].subspan(first, count);
      for (size_t i = 0; i < count; ++i) own[i] += 0.5F * (published[source * count + i] - own[i]);
    }
  }
}

}  // namespace letter
