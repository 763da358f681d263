// MessageReader: splits the bytes of an attach socket into messages. Pure; one for each connection.
#pragma once

#include <cstddef>
#include <string>

#include "absl/strings/string_view.h"
#include "proto/attach.h"

namespace weightmesh {

class MessageReader {
 public:
  enum class Fault {
    kNone,
    kMagic,    // not the attach protocol at all
    kVersion,  // the sender has another kProtocolVersion
    kHeader,   // the type does not exist
    kTooLong,  // payload_bytes beyond kPayloadBytesMax
  };

  // Takes bytes up to the end of one message, and returns how many. Takes all of them unless the
  // message is complete or has a fault. Memory grows with the received bytes, not with the
  // announced size.
  // REQUIRES: neither complete() nor fault().
  size_t Feed(absl::string_view bytes);

  // The header is complete and correct.
  bool has_header() const { return header_bytes_ == sizeof header_ && fault_ == Fault::kNone; }
  // REQUIRES: has_header(), or a fault other than kMagic.
  const attach::MessageHeader& header() const { return header_; }
  // The message is complete.
  bool complete() const { return has_header() && payload_.size() == header_.payload_bytes; }
  Fault fault() const { return fault_; }

  // Returns the payload, and begins the next message. REQUIRES: complete().
  std::string TakePayload();

 private:
  void CheckHeader();

  attach::MessageHeader header_{};
  size_t header_bytes_ = 0;
  std::string payload_;
  Fault fault_ = Fault::kNone;
};

}  // namespace weightmesh
