// Whether marble's words for UCX's library are those of its own headers: it compiles, or says what differs. See test_ucx.py.

#include <ucp/api/ucp.h>

#include "net/ucx/library.hpp"

using marble::Ucx;

#define SAME_PLACE(ours, our_part, theirs, their_part) \
  static_assert(offsetof(ours, our_part) == offsetof(theirs, their_part) && sizeof(ours::our_part) == sizeof(theirs::their_part))
#define SAME(ours, theirs) static_assert(static_cast<uint64_t>(ours) == static_cast<uint64_t>(theirs))
// What a function takes and gives has the same size, and pointers stand where pointers do.
template <typename Ours, typename Theirs>
struct Fits : std::false_type {};
template <typename A, typename B>
constexpr bool kAlike = sizeof(A) == sizeof(B) && std::is_pointer_v<A> == std::is_pointer_v<B>;
template <typename Gives, typename... Takes, typename Given, typename... Taken>
struct Fits<Gives (*)(Takes...), Given (*)(Taken...)> {
  static constexpr bool Value() {
    if constexpr (sizeof...(Takes) != sizeof...(Taken)) {
      return false;
    } else if constexpr (std::is_void_v<Gives> || std::is_void_v<Given>) {
      return std::is_void_v<Gives> == std::is_void_v<Given> && (kAlike<Takes, Taken> && ... && true);
    } else {
      return kAlike<Gives, Given> && (kAlike<Takes, Taken> && ... && true);
    }
  }
};
#define SAME_FUNCTION(name) static_assert(Fits<decltype(Ucx::name), decltype(&::name)>::Value(), #name)

SAME(Ucx::kOk, UCS_OK);
SAME(Ucx::kInProgress, UCS_INPROGRESS);
SAME(Ucx::kNoResource, UCS_ERR_NO_RESOURCE);
SAME(Ucx::kLast, UCS_ERR_LAST);

SAME_PLACE(Ucx::ContextParams, mask, ucp_params_t, field_mask);
SAME_PLACE(Ucx::ContextParams, features, ucp_params_t, features);
static_assert(sizeof(Ucx::ContextParams) >= sizeof(ucp_params_t));
SAME(Ucx::ContextParams::kFeatures, UCP_PARAM_FIELD_FEATURES);
SAME(Ucx::ContextParams::kWakeup, UCP_FEATURE_WAKEUP);
SAME(Ucx::ContextParams::kMessages, UCP_FEATURE_AM);

SAME_PLACE(Ucx::WorkerParams, mask, ucp_worker_params_t, field_mask);
SAME_PLACE(Ucx::WorkerParams, threads, ucp_worker_params_t, thread_mode);
static_assert(sizeof(Ucx::WorkerParams) >= sizeof(ucp_worker_params_t));
SAME(Ucx::WorkerParams::kThreads, UCP_WORKER_PARAM_FIELD_THREAD_MODE);
SAME(Ucx::WorkerParams::kOneAtATime, UCS_THREAD_MODE_SERIALIZED);

SAME_PLACE(Ucx::WorkerLimits, mask, ucp_worker_attr_t, field_mask);
SAME_PLACE(Ucx::WorkerLimits, head_bytes_max, ucp_worker_attr_t, max_am_header);
static_assert(sizeof(Ucx::WorkerLimits) >= sizeof(ucp_worker_attr_t));
SAME(Ucx::WorkerLimits::kHead, UCP_WORKER_ATTR_FIELD_MAX_AM_HEADER);

SAME_PLACE(Ucx::EndpointParams, mask, ucp_ep_params_t, field_mask);
SAME_PLACE(Ucx::EndpointParams, address, ucp_ep_params_t, address);
SAME_PLACE(Ucx::EndpointParams, errors, ucp_ep_params_t, err_mode);
SAME_PLACE(Ucx::EndpointParams, on_error, ucp_ep_params_t, err_handler.cb);
SAME_PLACE(Ucx::EndpointParams, data, ucp_ep_params_t, err_handler.arg);
static_assert(sizeof(Ucx::EndpointParams) >= sizeof(ucp_ep_params_t));
SAME(Ucx::EndpointParams::kAddress, UCP_EP_PARAM_FIELD_REMOTE_ADDRESS);
SAME(Ucx::EndpointParams::kErrors, UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE);
SAME(Ucx::EndpointParams::kOnError, UCP_EP_PARAM_FIELD_ERR_HANDLER);
SAME(Ucx::EndpointParams::kOfPeer, UCP_ERR_HANDLING_MODE_PEER);

SAME_PLACE(Ucx::HandlerParams, mask, ucp_am_handler_param_t, field_mask);
SAME_PLACE(Ucx::HandlerParams, id, ucp_am_handler_param_t, id);
SAME_PLACE(Ucx::HandlerParams, flags, ucp_am_handler_param_t, flags);
SAME_PLACE(Ucx::HandlerParams, call, ucp_am_handler_param_t, cb);
SAME_PLACE(Ucx::HandlerParams, data, ucp_am_handler_param_t, arg);
static_assert(sizeof(Ucx::HandlerParams) >= sizeof(ucp_am_handler_param_t));
static_assert(Fits<decltype(Ucx::HandlerParams::call), ucp_am_recv_callback_t>::Value());
SAME(Ucx::HandlerParams::kId, UCP_AM_HANDLER_PARAM_FIELD_ID);
SAME(Ucx::HandlerParams::kCall, UCP_AM_HANDLER_PARAM_FIELD_CB);
SAME(Ucx::HandlerParams::kData, UCP_AM_HANDLER_PARAM_FIELD_ARG);

SAME_PLACE(Ucx::Arrival, how, ucp_am_recv_param_t, recv_attr);
SAME(Ucx::Arrival::kElsewhere, UCP_AM_RECV_ATTR_FLAG_RNDV);

SAME_PLACE(Ucx::Request, mask, ucp_request_param_t, op_attr_mask);
SAME_PLACE(Ucx::Request, flags, ucp_request_param_t, flags);
SAME_PLACE(Ucx::Request, call, ucp_request_param_t, cb);
SAME_PLACE(Ucx::Request, type, ucp_request_param_t, datatype);
SAME_PLACE(Ucx::Request, data, ucp_request_param_t, user_data);
static_assert(sizeof(Ucx::Request) >= sizeof(ucp_request_param_t));
SAME(Ucx::Request::kCall, UCP_OP_ATTR_FIELD_CALLBACK);
SAME(Ucx::Request::kData, UCP_OP_ATTR_FIELD_USER_DATA);
SAME(Ucx::Request::kType, UCP_OP_ATTR_FIELD_DATATYPE);
SAME(Ucx::Request::kFlags, UCP_OP_ATTR_FIELD_FLAGS);
SAME(Ucx::Request::kForce, UCP_EP_CLOSE_FLAG_FORCE);
SAME(Ucx::Request::kParts, UCP_DATATYPE_IOV);
static_assert(Fits<Ucx::Sent, ucp_send_nbx_callback_t>::Value());
static_assert(Fits<Ucx::Fetched, ucp_am_recv_data_nbx_callback_t>::Value());
static_assert(sizeof(iovec) == sizeof(ucp_dt_iov_t) && offsetof(iovec, iov_len) == offsetof(ucp_dt_iov_t, length));

SAME_PLACE(Ucx::Ways, mask, ucp_ep_attr_t, field_mask);
static_assert(sizeof(Ucx::Ways) >= sizeof(ucp_ep_attr_t));
#if UCP_API_VERSION >= UCP_VERSION(1, 15)
SAME_PLACE(Ucx::Ways, ways, ucp_ep_attr_t, transports.entries);
SAME_PLACE(Ucx::Ways, count, ucp_ep_attr_t, transports.num_entries);
SAME_PLACE(Ucx::Ways, way_bytes, ucp_ep_attr_t, transports.entry_size);
SAME_PLACE(Ucx::Ways::Way, transport, ucp_transport_entry_t, transport_name);
SAME_PLACE(Ucx::Ways::Way, device, ucp_transport_entry_t, device_name);
SAME(Ucx::Ways::kTransports, UCP_EP_ATTR_FIELD_TRANSPORTS);
#endif

SAME_FUNCTION(ucp_get_version);
SAME_FUNCTION(ucp_config_read);
SAME_FUNCTION(ucp_config_modify);
SAME_FUNCTION(ucp_config_release);
SAME_FUNCTION(ucp_init_version);
SAME_FUNCTION(ucp_cleanup);
SAME_FUNCTION(ucp_worker_create);
SAME_FUNCTION(ucp_worker_query);
SAME_FUNCTION(ucp_worker_destroy);
SAME_FUNCTION(ucp_worker_get_address);
SAME_FUNCTION(ucp_worker_release_address);
SAME_FUNCTION(ucp_worker_get_efd);
SAME_FUNCTION(ucp_worker_progress);
SAME_FUNCTION(ucp_worker_arm);
SAME_FUNCTION(ucp_worker_signal);
SAME_FUNCTION(ucp_worker_set_am_recv_handler);
SAME_FUNCTION(ucp_ep_create);
SAME_FUNCTION(ucp_ep_query);
SAME_FUNCTION(ucp_ep_close_nbx);
SAME_FUNCTION(ucp_am_send_nbx);
SAME_FUNCTION(ucp_am_recv_data_nbx);
SAME_FUNCTION(ucp_request_free);
SAME_FUNCTION(ucs_status_string);
