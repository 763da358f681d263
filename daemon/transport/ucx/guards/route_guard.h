// Keeps UCX 1.20 and newer from refusing a peer because of a route.
//
// These releases use an interface only for peers to which it has the best route. They read the
// routes once, and skip those with several next hops. So they refuse peers that the kernel reaches.
// And if such a peer connects first, UCX crashes.
#pragma once

#include <string>
#include <vector>

namespace weightmesh {

// From now on, if UCX finds the best route to a peer on none of the `interfaces` of one of its
// workers, that worker may use all of them, and the kernel chooses the route. Any thread.
void GuardRoutes(const std::vector<std::string>& interfaces);

}  // namespace weightmesh
