// oncewire-client is a link into this repository.
export default { turbopack: { root: `${import.meta.dirname}/../..` } };
