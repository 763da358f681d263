// Watch: the loops of --watch. Used from one thread.
#pragma once

#include "daemon/ctl/command_line.h"
#include "daemon/ctl/interrupt.h"
#include "daemon/ctl/mesh_client.h"

namespace weightmesh::ctl {

// Prints new answers until there were line.looks_max of them or Ctrl-C is pressed. Returns the exit
// code of the process.
//
// On a terminal each answer replaces the last one. Elsewhere they follow each other: tables with an
// empty line between them, and one line for each JSON answer. If the daemon stops answering, prints
// that once and tries again; each try counts as an answer.
int Watch(const CommandLine& line, MeshClient* client, Interrupt* interrupt);

}  // namespace weightmesh::ctl
