export const getStaticProps = () => ({ props: { text: "For members only" } });

export default function Members({ text }) {
  return <h1>{text}</h1>;
}
